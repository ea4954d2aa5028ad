# All brokers stop at 1m and are ready again at 4m; a cluster with no desired brokers and a healthy one do not fire.
rule_files: [../rules.yml]
evaluation_interval: 30s
tests:
- interval: 30s
  input_series:
  - {series: 'up{namespace="covey",pod="covey-operator-0",job="mqtt-operator"}', values: '1x2000'}
  - {series: 'mqtt_operator_cluster_replicas_desired{namespace="iot",mqtt_cluster="prod",pod="covey-operator-0",job="mqtt-operator"}', values: '3x60'}
  - {series: 'mqtt_operator_cluster_replicas_ready{namespace="iot",mqtt_cluster="prod",pod="covey-operator-0",job="mqtt-operator"}', values: '3 3 0x5 3x50'}
  - {series: 'mqtt_operator_cluster_replicas_desired{namespace="iot",mqtt_cluster="none",pod="covey-operator-0",job="mqtt-operator"}', values: '0x60'}
  - {series: 'mqtt_operator_cluster_replicas_ready{namespace="iot",mqtt_cluster="none",pod="covey-operator-0",job="mqtt-operator"}', values: '0x60'}
  - {series: 'mqtt_operator_cluster_replicas_desired{namespace="iot",mqtt_cluster="lab",pod="covey-operator-0",job="mqtt-operator"}', values: '1x100'}
  - {series: 'mqtt_operator_cluster_replicas_ready{namespace="iot",mqtt_cluster="lab",pod="covey-operator-0",job="mqtt-operator"}', values: '1x100'}
  promql_expr_test:
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 1m30s
    exp_samples: []
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 2m
    exp_samples:
    - {labels: '{alertname="MqttClusterOffline",severity="critical",namespace="iot",mqtt_cluster="prod"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 3m30s
    exp_samples:
    - {labels: '{alertname="MqttClusterOffline",severity="critical",namespace="iot",mqtt_cluster="prod"}', value: 1}
  - expr: sum without (alertstate, kubernetes_operator_part_of, operator_health_impact, job) (ALERTS{alertstate="firing"})
    eval_time: 4m
    exp_samples: []
  alert_rule_test:
  - alertname: MqttClusterOffline
    eval_time: 2m
    exp_alerts:
    - exp_labels:
        severity: critical
        kubernetes_operator_part_of: covey
        operator_health_impact: none
        namespace: iot
        mqtt_cluster: prod
      exp_annotations:
        summary: 'No broker of iot/prod is ready'
        description: '0 brokers are ready; at least 1 must be. No client can connect.'
        runbook_url: 'https://github.com/covey-io/covey/blob/main/docs/runbook/MqttClusterOffline.md'
        dashboard_url: '/d/covey-cluster-overview?var-namespace=iot&var-cluster=prod'
# The operator's count is stale. One broker stops being ready at 1m, and the other at 3m.
- interval: 30s
  input_series:
  - {series: 'mqtt_operator_cluster_replicas_desired{namespace="iot",mqtt_cluster="prod",pod="covey-operator-0",job="mqtt-operator"}', values: '3x20'}
  - {series: 'mqtt_operator_cluster_replicas_ready{namespace="iot",mqtt_cluster="prod",pod="covey-operator-0",job="mqtt-operator"}', values: '3x20'}
  - {series: 'mqtt_broker_ready{namespace="iot",mqtt_cluster="prod",pod="prod-0",job="mqtt-broker"}', values: '1 1 0x18'}
  - {series: 'mqtt_broker_ready{namespace="iot",mqtt_cluster="prod",pod="prod-1",job="mqtt-broker"}', values: '1x5 0x14'}
  promql_expr_test:
  - expr: count(ALERTS{alertname="MqttClusterOffline",alertstate="firing"})
    eval_time: 3m30s
    exp_samples: []
  - expr: count(ALERTS{alertname="MqttClusterOffline",alertstate="firing"})
    eval_time: 4m
    exp_samples:
    - {labels: '{}', value: 1}
