# One of two brokers has got no answer from the database of users since 1m.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_auth_source_down{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",source="sql"}', values: '0x60'}
  - {series: 'mqtt_broker_auth_source_down{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker",source="sql"}', values: '0 0 1x17 0x40'}
  - {series: 'mqtt_broker_auth_source_down{namespace="iot",mqtt_cluster="lab",pod="lab-0",job="mqtt-broker",source="sql"}', values: '0x60'}
  - {series: 'mqtt_broker_auth_source_down{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker",source="http"}', values: '0x60'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 1m30s
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 2m
    exp_samples:
    - {labels: '{alertname="MqttAuthenticationSourceDown",severity="critical",namespace="iot",mqtt_cluster="prod",source="sql"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: []
