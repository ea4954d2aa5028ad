# The wills of a shard fill 85 % from 1m to 8m, and its leader changes at 4m; queues at 75 % do not fire.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_session_memory_bytes{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",kind="wills"}', values: '500 500 850x5 0x27'}
  - {series: 'mqtt_broker_session_memory_bytes_limit{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",kind="wills"}', values: '1000x40'}
  - {series: 'mqtt_broker_session_memory_bytes{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker",kind="wills"}', values: '0x7 850x7 600x20'}
  - {series: 'mqtt_broker_session_memory_bytes_limit{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker",kind="wills"}', values: '1000x40'}
  - {series: 'mqtt_broker_session_memory_bytes{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",kind="queues"}', values: '7500x40'}
  - {series: 'mqtt_broker_session_memory_bytes_limit{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",kind="queues"}', values: '10000x40'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 5m30s
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 6m
    exp_samples:
    - {labels: '{alertname="MqttSessionMemoryNearLimit",severity="warning",namespace="iot",mqtt_cluster="prod",kind="wills"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 8m
    exp_samples: []
