# A broker uses 1.9 of 2 cores from the start; one at 85 %, and one without a known limit, do not fire.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'process_cpu_seconds_total{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker"}', values: '0+51x80'}
  - {series: 'mqtt_broker_cpu_limit_cores{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker"}', values: '2x80'}
  - {series: 'process_cpu_seconds_total{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker"}', values: '0+57x40 2280+15x40'}
  - {series: 'mqtt_broker_cpu_limit_cores{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker"}', values: '2x80'}
  - {series: 'process_cpu_seconds_total{namespace="iot",mqtt_cluster="prod",pod="prod-2",job="mqtt-broker"}', values: '0+57x80'}
  - {series: 'mqtt_broker_cpu_limit_cores{namespace="iot",mqtt_cluster="prod",pod="prod-2",job="mqtt-broker"}', values: '0x80'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 16m
    exp_samples:
    - {labels: '{alertname="MqttNodeCpuHigh",severity="warning",namespace="iot",mqtt_cluster="prod",pod="prod-1"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 25m30s
    exp_samples: []
  alert_rule_test:
  - alertname: MqttNodeCpuHigh
    eval_time: 16m
    exp_alerts:
    - exp_labels:
        severity: warning
        kubernetes_operator_part_of: covey
        operator_health_impact: none
        namespace: iot
        mqtt_cluster: prod
        pod: prod-1
        job: mqtt-broker
      exp_annotations:
        summary: 'Broker prod-1 of iot/prod is short of CPU'
        description: 'prod-1 uses 95% of its CPU; above 0.9 (as a ratio) it is throttled.'
        runbook_url: 'https://github.com/covey-io/covey/blob/main/docs/runbook/MqttNodeCpuHigh.md'
        dashboard_url: '/d/covey-cluster-overview?var-namespace=iot&var-cluster=prod'
