# A pod of HAProxy is nearly full from 1m to 21m.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'haproxy_process_current_connections{namespace="iot",mqtt_cluster="prod",pod="prod-proxy-a",job="mqtt-proxy"}', values: '800 800 810x39 790x20'}
  - {series: 'haproxy_process_max_connections{namespace="iot",mqtt_cluster="prod",pod="prod-proxy-a",job="mqtt-proxy"}', values: '1000x62'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 5m30s
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 6m
    exp_samples:
    - {labels: '{alertname="MqttProxyConnectionsNearLimit",severity="warning",namespace="iot",mqtt_cluster="prod",pod="prod-proxy-a"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 22m
    exp_samples: []
