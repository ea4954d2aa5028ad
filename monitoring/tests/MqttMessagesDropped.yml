# QoS 0 messages to a slow reader are dropped, 1 a second; more drops for reasons without fault, or with an alert of their own, do not fire.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_messages_dropped_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",qos="0",reason="qos0_slow"}', values: '0+30x40'}
  - {series: 'mqtt_broker_messages_dropped_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",qos="1",reason="expired"}', values: '0+300x40'}
  - {series: 'mqtt_broker_messages_dropped_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",qos="0",reason="too_large"}', values: '0+2x40'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 5m
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 6m
    exp_samples:
    - {labels: '{alertname="MqttMessagesDropped",severity="warning",namespace="iot",mqtt_cluster="prod",reason="qos0_slow"}', value: 1}
# The broker itself does not keep up with the publishers.
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_messages_dropped_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",qos="0",reason="publish_queue_full"}', values: '0+30x40'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 6m
    exp_samples:
    - {labels: '{alertname="MqttMessagesDropped",severity="warning",namespace="iot",mqtt_cluster="prod",reason="publish_queue_full"}', value: 1}
# One acknowledged message is too large for its subscriber.
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_messages_dropped_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",qos="1",reason="too_large"}', values: '0 0 1x40'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 6m
    exp_samples:
    - {labels: '{alertname="MqttMessagesDropped",severity="warning",namespace="iot",mqtt_cluster="prod",reason="too_large"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 12m
    exp_samples: []
# A session ends with a backlog of 70 messages.
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_messages_dropped_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",qos="1",reason="session_ended"}', values: '0x20 70x40'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 16m
    exp_samples:
    - {labels: '{alertname="MqttMessagesDropped",severity="warning",namespace="iot",mqtt_cluster="prod",reason="session_ended"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 21m
    exp_samples: []
# Clients that connect with Clean Start leave a few messages behind.
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_messages_dropped_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",qos="1",reason="session_ended"}', values: '0x20 50x40'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 16m
    exp_samples: []
