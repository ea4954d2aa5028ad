# A pod of HAProxy has no broker from 1m to 21m.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'haproxy_backend_active_servers{namespace="iot",mqtt_cluster="prod",pod="prod-proxy-a",job="mqtt-proxy",proxy="mqtt"}', values: '3 3 0x39 1x20'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 5m30s
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 6m
    exp_samples:
    - {labels: '{alertname="MqttProxyNoBroker",severity="warning",namespace="iot",mqtt_cluster="prod",pod="prod-proxy-a",proxy="mqtt"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 22m
    exp_samples: []
