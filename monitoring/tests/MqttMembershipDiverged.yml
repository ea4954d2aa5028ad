# One broker sees only itself from 1m to 6m.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_cluster_members_alive{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker"}', values: '3x30'}
  - {series: 'mqtt_broker_cluster_members_alive{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker"}', values: '3x30'}
  - {series: 'mqtt_broker_cluster_members_alive{namespace="iot",mqtt_cluster="prod",pod="prod-2",job="mqtt-broker"}', values: '3 3 1x9 3x20'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 3m30s
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 4m
    exp_samples:
    - {labels: '{alertname="MqttMembershipDiverged",severity="critical",namespace="iot",mqtt_cluster="prod"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 6m
    exp_samples: []
# One broker takes ten minutes to open its disk.
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_cluster_members_alive{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker"}', values: '2x30'}
  - {series: 'mqtt_broker_cluster_members_alive{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker"}', values: '2x30'}
  - {series: 'mqtt_broker_cluster_members_alive{namespace="iot",mqtt_cluster="prod",pod="prod-2",job="mqtt-broker"}', values: '0x30'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: []
