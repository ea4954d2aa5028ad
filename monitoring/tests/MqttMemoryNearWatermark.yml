# A broker is at 95 % of its watermark from 1m to 10m; one at 89 % does not fire.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_broker_memory_anonymous_bytes{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker"}', values: '890x40'}
  - {series: 'mqtt_broker_memory_watermark_bytes{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker"}', values: '1000x40'}
  - {series: 'mqtt_broker_memory_anonymous_bytes{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker"}', values: '500 500 950x17 700x20'}
  - {series: 'mqtt_broker_memory_watermark_bytes{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker"}', values: '1000x40'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 1m30s
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 2m
    exp_samples:
    - {labels: '{alertname="MqttMemoryNearWatermark",severity="warning",namespace="iot",mqtt_cluster="prod",pod="prod-1"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: []
