# The Secret of mqtts is damaged for 10 minutes. That of wss is missing for 2 minutes, while it is issued.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 1m
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x20'}
  - {series: 'mqtt_broker_tls_certificate_unusable{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",listener="mqtts"}', values: '1x9 0x10'}
  - {series: 'mqtt_broker_tls_certificate_unusable{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker",listener="wss"}', values: '1x1 0x18'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 4m
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 5m
    exp_samples:
    - {labels: '{alertname="MqttCertificateUnusable",severity="warning",namespace="iot",mqtt_cluster="prod",listener="mqtts"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: []
