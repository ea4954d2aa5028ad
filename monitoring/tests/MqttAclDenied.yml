# Two denied publishes a second; half a denied subscribe a second, and filters that are granted in part, do not fire.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_acl_denied_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",action="publish"}', values: '0+60x60'}
  - {series: 'mqtt_broker_acl_denied_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",action="subscribe"}', values: '0+15x60'}
  - {series: 'mqtt_broker_acl_checks_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",action="subscribe",result="no_match"}', values: '0+600x60'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 13m30s
    exp_samples:
    - {labels: '{alertname="MqttAclDenied",severity="warning",namespace="iot",mqtt_cluster="prod",action="publish"}', value: 1}
