//! The API server refuses bad manifests, each with a message that says what to correct, and adds defaults to good ones.
//!
//! What it cannot know is answered by a condition: names that are taken (`names`), a wrong storage class (`storage`), a pod
//! that nobody could create (`rollouts`), additions to the pods (`pods`), Services (`services`).

use covey_crds::MqttCluster;
use covey_operator::cluster::validate::{ImageDefaults, validate};
use kube::api::{Api, DynamicObject, Patch, PatchParams, PostParams};
use kube::core::GroupVersionKind;
use kube::discovery::ApiResource;
use serde_json::{Value, json};

use super::started;

/// The answer to a text that is no number of bytes.
const BYTES: &str = "should match '^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$'";

const BAD_CLUSTERS: [(&str, &str); 121] = [
    ("{proxy: {replicas: 0}}", "greater than or equal to 1"),
    ("{proxy: {terminateTls: [mqtt]}}", "must name listeners with tls"),
    (
        "{proxy: {terminateTls: [a]}, listeners: [{name: a, protocol: mqtts, port: 8883, \
         tls: {secretName: own, clientAuth: Optional, clientCaSecretName: ca}}]}",
        "without tls.clientAuth",
    ),
    (
        "{proxy: {terminateTls: [a]}, listeners: [{name: a, protocol: wss, port: 45536, tls: {secretName: own}}]}",
        "plus 20000",
    ),
    (
        "{proxy: {stickyByClientId: [a]}, listeners: [{name: a, protocol: mqtts, port: 8883, tls: {secretName: own}}]}",
        "stickyByClientId must name",
    ),
    ("{proxy: {image: haproxy}}", "with tag or digest"),
    ("{proxy: {resources: {limits: {memory: 1Mi}}}}", "limits.memory must be at least 128Mi"),
    ("{proxy: {}, networkPolicy: {enabled: false}}", "proxy needs networkPolicy.enabled: true"),
    ("{proxy: {}, listeners: [{name: a, port: 1883}, {name: b, port: 11883}]}", "which must be free"),
    ("{proxy: {}, listeners: [{name: proxy-metrics, port: 1883}]}", "no listener can be called proxy-metrics"),
    ("{replicas: 0}", "greater than or equal to 1"),
    ("{replicas: 100}", "less than or equal to 99"),
    ("{replicas: three}", "must be of type integer"),
    ("{storage: {size: lots}}", BYTES),
    ("{storage: {size: '1e2000000000'}}", BYTES),
    ("{resources: {limits: {memory: 1GB}}}", BYTES),
    ("{listeners: [{name: a, port: 1883, rates: {bytesPerClient: 1.5Mi}}]}", BYTES),
    ("{listeners: [{name: a, port: 1883, maxPacketSize: -1}]}", "greater than or equal to 0"),
    ("{resources: {requests: {cpu: half}}}", "should match '^[0-9]+([.][0-9]+)?m?$'"),
    ("{sessions: {expiryMax: 1d}}", "must be a duration in whole seconds"),
    ("{sessions: {expiryMax: 1h, expiryWhenUnset: 2h}}", "expiryWhenUnset must not exceed sessions.expiryMax"),
    ("{sessions: {expiryWhenUnset: 200h}}", "expiryWhenUnset must not exceed sessions.expiryMax"),
    ("{mqtt: {maxPacketSize: 1Gi}}", "maxPacketSize must be between 1Ki and 16Mi"),
    ("{mqtt: {maxPacketSize: 1}}", "maxPacketSize must be between 1Ki and 16Mi"),
    ("{storage: {size: 1Mi}}", "storage.size must be at least 64Mi"),
    (
        "{acl: {anonymous: true, anonymousRules: [{allow: [Publish], topics: [\"a\\0b\"]}]}}",
        "a topic cannot contain NUL",
    ),
    ("{mqtt: {maxPacketSize: big}}", BYTES),
    ("{fence: {lease: 1d}}", "must be a duration in whole seconds"),
    ("{fence: {lease: 1s}}", "fence.lease must be between 3s and 60s"),
    ("{storage: {reserve: 99%}}", "must be a percentage from 0% to 50%"),
    ("{listeners: [{name: a, port: 2000}, {name: b, port: 2000}]}", "every listener needs a unique port"),
    ("{listeners: [{name: a, port: 2000}, {name: a, port: 2001}]}", "Duplicate value"),
    ("{listeners: [{name: peer, port: 2000}]}", "names of the broker's own ports"),
    ("{listeners: [{name: a, port: 7883}]}", "the broker's own ports"),
    ("{listeners: [{name: a, port: 8883, protocol: mqtts}]}", "tls is needed for the protocols mqtts and wss"),
    ("{listeners: [{name: a, port: 1883, tls: {secretName: a}}]}", "tls is needed for the protocols mqtts and wss"),
    ("{listeners: [{name: a, port: 1883, protocol: quic}]}", "supported values: \"mqtt\""),
    ("{listeners: [{name: a, port: 8883, protocol: mqtts, tls: {secretName: A_b}}]}", "must be the name of a Secret"),
    (
        "{listeners: [{name: a, port: 8883, protocol: mqtts, tls: {secretName: a, clientAuth: Required}}]}",
        "clientCaSecretName is needed",
    ),
    (
        "{listeners: [{name: a, port: 8883, protocol: mqtts, tls: {secretName: a, clientCaSecretName: b}}]}",
        "clientCaSecretName is needed",
    ),
    ("{listeners: [{name: a, port: 1883, webSocket: {path: /a}}]}", "webSocket needs the protocol ws or wss"),
    ("{listeners: [{name: a, port: 1883, protocol: ws, webSocket: {path: a}}]}", "must look like /mqtt"),
    ("{listeners: [{name: a, port: 1883, proxyProtocol: {trusted: []}}]}", "at least one block of addresses"),
    ("{listeners: [{name: a, port: 1883, proxyProtocol: {trusted: [10.0.0.1]}}]}", "must be a block of addresses"),
    ("{mqtt: {maxKeepAlive: 1s}}", "maxKeepAlive must be between 10s and 18h"),
    ("{mqtt: {rates: {connectionsPerAddress: 0}}}", "greater than or equal to 1"),
    ("{mqtt: {rates: {publishesPerClient: 0}}}", "greater than or equal to 1"),
    ("{mqtt: {rates: {bytesPerClient: 100}}}", "bytesPerClient must be at least 1Ki"),
    ("{mqtt: {rates: {bytesPerUser: 100}}}", "bytesPerUser must be at least 1Ki"),
    ("{mqtt: {rates: {bytesPerAddress: 100}}}", "bytesPerAddress must be at least 1Ki"),
    ("{mqtt: {rates: {bytesPerListener: 100}}}", "bytesPerListener must be at least 1Ki"),
    ("{bans: [{reason: loud}]}", "exactly one of clientId, user and address"),
    ("{bans: [{user: a, address: 10.0.0.1}]}", "exactly one of clientId, user and address"),
    ("{bans: [{address: 10.0.0.1/8}]}", "without bits beyond the prefix"),
    ("{bans: [{user: a, until: tomorrow}]}", "until in body must be of type"),
    ("{service: {externalTrafficPolicy: Local}}", "needs service.type NodePort or LoadBalancer"),
    ("{acl: {anonymousRules: [{allow: [Publish], topics: [a]}]}}", "anonymousRules need anonymous: true"),
    (
        "{acl: {anonymous: true, anonymousRules: [{allow: [Publish], topics: ['{username}/a']}]}}",
        "could choose its own topics",
    ),
    ("{sessions: {maxQueuedBytes: 0}}", "maxQueuedBytes must be at least 1Ki"),
    ("{sessions: {maxQueuedBytesPerUser: 1023Ki}}", "maxQueuedBytesPerUser must be at least 1Mi"),
    ("{mqtt: {maxRetainedBytes: 20Ti}}", "must not exceed half of resources.limits.memory"),
    ("{mqtt: {maxRetainedBytes: 1Gi}}", "must not exceed half of resources.limits.memory"),
    ("{fence: {lease: 2h}}", "fence.lease must be between 3s and 60s"),
    ("{fence: {closeClientsAfter: 999999h}}", "closeClientsAfter must be between 1s and 10m"),
    ("{fence: {closeClientsAfter: 0s}}", "closeClientsAfter must be between 1s and 10m"),
    ("{rollout: {drain: {deadline: 999999h}}}", "deadline must not exceed 1h"),
    ("{resources: {limits: {cpu: 2}}, mqtt: {maxRetainedBytes: 1Gi}}", "half of resources.limits.memory"),
    ("{rollout: {drain: {waitEndpointRemoval: 6m}}}", "waitEndpointRemoval must not exceed 5m"),
    ("{rollout: {drain: {rate: 0}}}", "greater than or equal to 1"),
    ("{resources: {requests: {memory: 2Gi}}}", "requests.memory must not exceed resources.limits.memory"),
    ("{resources: {requests: {cpu: 2}, limits: {cpu: 1500m}}}", "requests.cpu must not exceed resources.limits.cpu"),
    ("{resources: {limits: {memory: 1Mi}}, mqtt: {maxRetainedBytes: 1Ki}}", "limits.memory must be at least 128Mi"),
    ("{resources: {limits: {cpu: '0'}}}", "limits.cpu must be more than 0"),
    ("{image: {repository: My Repo}}", "image.repository must look like"),
    ("{image: {repository: 'covey:1'}}", "image.repository must look like"),
    ("{image: {repository: covey, tag: a b}}", "image.tag must consist of"),
    ("{image: {tag: '1'}}", "image.tag and image.digest need image.repository"),
    ("{image: {repository: covey, digest: abc}}", "digest must look like sha256"),
    ("{listeners: [{name: a--b, port: 2000}]}", "a listener's name is a port name"),
    ("{resources: {requests: {memory: 1Ki}}}", "requests.memory must be at least 1Mi"),
    ("{storage: {storageClassName: Bad_Name}}", "must be the name of a StorageClass"),
    ("{placement: {spread: Always}}", "supported values: \"Preferred\", \"Required\""),
    ("{placement: {topologyKey: 'a b'}}", "placement.topologyKey must be the key of a label"),
    ("{placement: {priorityClassName: Bad_Name}}", "must be the name of a PriorityClass"),
    ("{placement: {tolerations: [{value: a}]}}", "a toleration without a key needs operator Exists"),
    ("{placement: {tolerations: [{key: a, operator: Exists, value: b}]}}", "with operator Exists has no value"),
    ("{placement: {tolerations: [{key: a, tolerationSeconds: 5}]}}", "tolerationSeconds needs effect NoExecute"),
    ("{placement: {affinity: none}}", "must be of type object"),
    ("{networkPolicy: {monitoringFrom: []}}", "should have at least 1 items"),
    ("{networkPolicy: {monitoringFrom: [any]}}", "must be of type object"),
    ("{networkPolicy: {monitoringFrom: [{}]}}", "a source has podSelector, namespaceSelector, both, or ipBlock"),
    (
        "{networkPolicy: {monitoringFrom: [{podSelector: {}, ipBlock: {cidr: 10.0.0.0/8}}]}}",
        "a source with ipBlock has no selector",
    ),
    ("{networkPolicy: {monitoringFrom: [{ipBlock: {cidr: 10.0.0.0}}]}}", "must be a block of addresses"),
    ("{networkPolicy: {monitoringFrom: [{ipBlock: {cidr: 10.1.2.3/8}}]}}", "without bits beyond the prefix"),
    ("{networkPolicy: {monitoringFrom: [{ipBlock: {cidr: '::ffff:10.0.0.0/104'}}]}}", "must be a block of addresses"),
    (
        "{networkPolicy: {monitoringFrom: [{ipBlock: {cidr: 10.0.0.0/8, except: [11.0.0.0/16]}}]}}",
        "except must be smaller blocks within cidr",
    ),
    (
        "{networkPolicy: {monitoringFrom: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.0/8]}}]}}",
        "except must be smaller blocks within cidr",
    ),
    (
        "{networkPolicy: {monitoringFrom: [{podSelector: {matchExpressions: [{key: a, operator: In}]}}]}}",
        "operators In and NotIn need values",
    ),
    (
        "{networkPolicy: {monitoringFrom: [{podSelector: {matchExpressions: [{key: a, operator: Is}]}}]}}",
        "supported values: \"In\"",
    ),
    (
        "{listeners: [{name: a, port: 2000, from: [{podSelector: {matchLables: {a: b}}}]}]}",
        "unknown field \"spec.listeners[0].from[0].podSelector.matchLables\"",
    ),
    (
        "{networkPolicy: {enabled: false}, listeners: [{name: a, port: 2000, from: [{podSelector: {}}]}]}",
        "need networkPolicy.enabled: true",
    ),
    ("{replicas: 100}", "less than or equal to 99"),
    ("{listeners: [{name: a, port: 80}]}", "greater than or equal to 1024"),
    (
        "{listeners: [{name: a, port: 2001}, {name: b, port: 2002}, {name: c, port: 2003}, {name: d, port: 2004}, \
          {name: e, port: 2005}, {name: f, port: 2006}, {name: g, port: 2007}, {name: h, port: 2008}, {name: i, port: 2009}]}",
        "must have at most 8 items",
    ),
    ("{service: {annotations: {'bad key!': x}}}", "the key of an annotation must look like"),
    ("{service: {ports: [{name: mqtts, port: 443}]}}", "must be the name of a listener"),
    ("{service: {ports: [{name: mqtt, nodePort: 30000}]}}", "nodePort needs service.type"),
    (
        "{listeners: [{name: a, port: 8883}, {name: b, port: 1883}], service: {ports: [{name: a, port: 1883}]}}",
        "a port of the Service of its own",
    ),
    ("{service: {loadBalancerClass: internal}}", "need service.type LoadBalancer"),
    ("{service: {type: LoadBalancer, loadBalancerSourceRanges: [10.0.0.1/8]}}", "without bits beyond the prefix"),
    ("{service: {ipFamilies: [IPv4, IPv6]}}", "need ipFamilyPolicy"),
    ("{service: {ipFamilies: [IPv5]}}", "supported values: \"IPv4\", \"IPv6\""),
    ("{service: {perBroker: {enabled: true, hostTemplate: mqtt.example.org}}}", "with {ordinal} in it"),
    ("{inheritedMetadata: {labels: {covey.io/cluster: other}}}", "are labels that the operator sets"),
    ("{podTemplate: {metadata: {labels: {'a b': c}}}}", "the key of a label must look like"),
    ("{podTemplate: {spec: none}}", "must be of type object"),
    ("{podTemplate: {containers: []}}", "unknown field \"spec.podTemplate.containers\""),
    ("{logging: {level: Loud}}", "supported values: \"Error\""),
    ("{surprise: 1}", "unknown field \"spec.surprise\""),
    ("{authentication: {http: {url: 'https://a', dialect: Emqx4}}}", "Emqx4 needs groups"),
    (
        "{authentication: {http: {url: 'https://a', dialect: Emqx4, groups: [a], superusers: true}}}",
        "needs the dialect Emqx5",
    ),
];

const BAD_USERS: [(&str, &str); 26] = [
    ("acl: [{deny: [Subscribe], topics: [a], maxQos: 0}]", "a deny of Subscribe holds for every QoS"),
    ("acl: [{allow: [Subscribe], topics: ['plant/#/x']}]", "# must be the last level"),
    ("acl: [{allow: [Subscribe], topics: ['plant#']}]", "# must be the last level"),
    ("acl: [{allow: [Subscribe], topics: ['plant/line+/x']}]", "+ must stand alone in its level"),
    ("acl: [{allow: [Publish], topics: ['$share/g/x']}]", "clients cannot publish to $share"),
    ("acl: [{allow: [Publish, Subscribe], topics: ['$share/g/x']}]", "clients cannot publish to $share"),
    ("acl: [{allow: [Subscribe], topics: ['$share/g/x']}]", "leave out $share/<name>/"),
    ("acl: [{allow: [Publish], topics: ['a/{clientId}']}]", "needs spec.clientIdPattern"),
    ("clientIdPattern: 'a*', acl: [{allow: [Publish], topics: ['a/x{clientId}']}]", "{clientId} must stand alone"),
    ("acl: [{allow: [Publish], topics: ['a/x{username}']}]", "{username} must stand alone"),
    ("acl: [{allow: [Publish], topics: [\"a\\0b\"]}]", "a topic cannot contain NUL"),
    ("acl: [{topics: [a]}]", "either allow or deny"),
    ("acl: [{allow: [Publish], deny: [Publish], topics: [a]}]", "either allow or deny"),
    ("acl: [{allow: [Publish], topics: []}]", "should have at least 1 items"),
    ("acl: [{allow: [Publish], topics: [a], onDenial: Ignore}]", "onDenial belongs to a rule with deny"),
    ("acl: [{allow: [Publish], topics: [a], maxQos: 3}]", "less than or equal to 2"),
    ("acl: [{allow: [Subscribe], topics: [a], retain: true}]", "it needs Publish among the actions"),
    ("username: \"press\\n\"", "username must not contain a line break"),
    ("clientIdPattern: 'a/b'", "must not contain / + or #"),
    ("authentication: {password: {generate: true, overlap: 0s}}", "overlap must be between"),
    ("authentication: {password: {generate: true, rotateEvery: 2h, overlap: 2h}}", "a shorter overlap"),
    ("authentication: {}", "exactly one of password, x509 and serviceAccount"),
    (
        "authentication: {password: {generate: true}, x509: {uri: a}}",
        "exactly one of password, x509 and serviceAccount",
    ),
    ("authentication: {x509: {uri: a, commonName: a}}", "exactly one of dnsName, uri, emailAddress and commonName"),
    ("authentication: {password: {}}", "exactly one of generate: true and secretRef"),
    (
        "authentication: {password: {generate: true, secretRef: {name: s}}}",
        "exactly one of generate: true and secretRef",
    ),
];

const BAD_ACLS: [(&str, &str); 8] = [
    ("subjects: {userSelector: {}}, rules: []", "should have at least 1 items"),
    ("rules: [{allow: [Publish], topics: [a]}]", "spec.subjects: Required value"),
    ("subjects: {userSelector: {}}, rules: [{allow: [Publish], topics: ['a/#/b']}]", "# must be the last level"),
    ("subjects: {anonymous: true}, rules: [{allow: [Publish], topics: ['{username}']}]", "could choose its own topics"),
    ("subjects: {userSelector: {matchLables: {a: b}}}, rules: [{allow: [Publish], topics: [a]}]", "unknown field"),
    (
        "subjects: {userSelector: {matchExpressions: [{key: a, operator: In}]}}, rules: [{allow: [Publish], topics: [a]}]",
        "operators In and NotIn need values",
    ),
    ("subjects: {groups: [ops]}, rules: [{allow: [Publish], topics: ['{clientId}']}]", "groups cannot use {clientId}"),
    ("subjects: {serviceAccounts: [collector]}, rules: [{allow: [Publish], topics: [a]}]", "as <namespace>/<name>"),
];

fn api(client: &kube::Client, kind: &str) -> Api<DynamicObject> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("covey.io", "v1alpha1", kind));
    Api::namespaced_with(client.clone(), "default", &resource)
}

fn object(kind: &str, name: &str, spec: &str) -> DynamicObject {
    let yaml = format!("apiVersion: covey.io/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {spec}\n");
    serde_saphyr::from_str(&yaml).unwrap()
}

fn strict() -> PostParams {
    PostParams { field_manager: Some("test".into()), ..PostParams::default() }
}

async fn refusal(client: &kube::Client, kind: &str, name: &str, spec: &str) -> String {
    let wanted = object(kind, name, spec);
    let resource = api(client, kind);
    // The API server refuses unknown fields only if the client asks for it, as kubectl does.
    let request = axum::http::Request::post(format!("{}?fieldValidation=Strict", resource.resource_url()))
        .header("content-type", "application/json")
        .body(serde_json::to_vec(&wanted).unwrap())
        .unwrap();
    match client.request::<Value>(request).await {
        Ok(_) => format!("ACCEPTED: {spec}"),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn bad_manifests_are_refused_with_a_sentence_and_good_ones_get_defaults() {
    let server = started().await;
    let client = &server.client;
    for (spec, sentence) in BAD_CLUSTERS {
        let error = refusal(client, "MqttCluster", "bad", spec).await;
        assert!(error.contains(sentence), "{spec}\n  wanted: {sentence}\n  got: {error}");
    }
    for (spec, sentence) in BAD_USERS {
        let error = refusal(client, "MqttUser", "bad", &format!("{{clusterRef: {{name: prod}}, {spec}}}")).await;
        assert!(error.contains(sentence), "{spec}\n  wanted: {sentence}\n  got: {error}");
    }
    for (spec, sentence) in BAD_ACLS {
        let error = refusal(client, "MqttAcl", "bad", &format!("{{clusterRef: {{name: prod}}, {spec}}}")).await;
        assert!(error.contains(sentence), "{spec}\n  wanted: {sentence}\n  got: {error}");
    }
    let long = format!("{{service: {{annotations: {{a: {}}}}}}}", "x".repeat(4097));
    let error = refusal(client, "MqttCluster", "bad", &long).await;
    assert!(error.contains("may not be more than 4096"), "{error}");
    for name in ["9lives", "a.b", "a-name-that-is-much-longer-than-any-host-name-can-be"] {
        let error = refusal(client, "MqttCluster", name, "{}").await;
        assert!(error.contains("becomes part of host names"), "{name}: {error}");
    }
    defaults_are_shown(client).await;
    transitions_are_held(client).await;
}

/// `covey local` has no API server: [`validate`] has to refuse the same manifests. It does not see unknown fields.
#[test]
fn what_the_api_server_refuses_is_refused_without_it_too() {
    let unknown =
        |sentence: &str| sentence.starts_with("unknown field \"spec.surprise") || sentence.contains("podTemplate.");
    for (spec, sentence) in BAD_CLUSTERS.into_iter().filter(|(_, sentence)| !unknown(sentence)) {
        let yaml = format!(
            "apiVersion: covey.io/v1alpha1\nkind: MqttCluster\nmetadata: {{name: bad, uid: u}}\nspec: {spec}\n"
        );
        let Ok(cluster) = serde_saphyr::from_str::<MqttCluster>(&yaml) else { continue };
        assert!(validate(&cluster, &ImageDefaults::default()).is_err(), "{spec} is accepted; wanted: {sentence}");
    }
}

async fn defaults_are_shown(client: &kube::Client) {
    let created =
        api(client, "MqttCluster").create(&strict(), &object("MqttCluster", "prod", "{replicas: 3}")).await.unwrap();
    let spec = &created.data["spec"];
    for (pointer, value) in [
        ("/listeners/0", json!({"name": "mqtt", "protocol": "mqtt", "port": 1883})),
        ("/sessions/expiryMax", json!("168h")),
        ("/sessions/queueFullPolicy", json!("RejectNewest")),
        ("/storage/deletionPolicy", json!("Retain")),
        ("/shards", json!(8)),
        ("/placement", json!({"spread": "Preferred", "topologyKey": "kubernetes.io/hostname"})),
        ("/acl/anonymous", json!(false)),
        ("/networkPolicy", json!({"enabled": true})),
    ] {
        assert_eq!(spec.pointer(pointer), Some(&value), "{pointer}");
    }
    let good = "{clusterRef: {name: prod}, clientIdPattern: 'a*', acl: [
        {allow: [Publish], topics: ['a/{clientId}/#', '{username}/b', '#', '+/+', '部门/消息'], maxQos: 1, retain: false},
        {deny: [Publish, Subscribe], topics: ['a/b']}]}";
    let user = api(client, "MqttUser").create(&strict(), &object("MqttUser", "good", good)).await.unwrap();
    assert_eq!(user.data["spec"]["authentication"]["password"]["generate"], json!(true));
    let shared = "{clusterRef: {name: prod}, subjects: {groups: [ops], serviceAccounts: [apps/collector]}, \
        rules: [{deny: [Publish], topics: ['{username}'], onDenial: Disconnect}]}";
    api(client, "MqttAcl").create(&strict(), &object("MqttAcl", "good", shared)).await.unwrap();
    let own = "{clusterRef: {name: prod}, authentication: {password: {secretRef: {name: s}}}}";
    let user = api(client, "MqttUser").create(&strict(), &object("MqttUser", "own", own)).await.unwrap();
    assert_eq!(user.data["spec"]["authentication"]["password"], json!({"secretRef": {"name": "s", "key": "password"}}));
    let short = "{replicas: 1, sessions: {expiryMax: 1h}, mqtt: {maxPacketSize: 16Mi}, storage: {size: 64Mi}}";
    api(client, "MqttCluster").create(&strict(), &object("MqttCluster", "short", short)).await.unwrap();
    let image = "{replicas: 1, image: {repository: 'Registry.example.org:5000/a_b/c-d', tag: v1.0_x}, fence: {closeClientsAfter: 10m}}";
    api(client, "MqttCluster").create(&strict(), &object("MqttCluster", "image", image)).await.unwrap();
    let placed = "{replicas: 1, placement: {spread: Required, topologyKey: topology.kubernetes.io/zone, nodeSelector: {disk: ssd}, \
        tolerations: [{operator: Exists}, {key: mqtt, value: a, effect: NoExecute, tolerationSeconds: 60}], \
        affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: []}}}}";
    let placed = api(client, "MqttCluster").create(&strict(), &object("MqttCluster", "placed", placed)).await.unwrap();
    assert_eq!(placed.data["spec"]["placement"]["tolerations"][0], json!({"operator": "Exists"}));
    let affinity = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}});
    assert_eq!(placed.data["spec"]["placement"]["affinity"], affinity);
    let reached = "{replicas: 1, listeners: [{name: mqtt, port: 1883, from: [{podSelector: {matchLabels: {app: a}}, \
        namespaceSelector: {matchExpressions: [{key: b, operator: NotIn, values: [c]}]}}, {ipBlock: {cidr: 10.0.0.0/8, \
        except: [10.1.0.0/16]}}, {ipBlock: {cidr: 'fd00::/8', except: ['fd00:1::/32']}}]}]}";
    let reached =
        api(client, "MqttCluster").create(&strict(), &object("MqttCluster", "reached", reached)).await.unwrap();
    assert_eq!(reached.data["spec"]["listeners"][0]["from"][1]["ipBlock"]["except"], json!(["10.1.0.0/16"]));
    let numbers = "{replicas: 1, resources: {requests: {cpu: 2, memory: 1073741824}}}";
    api(client, "MqttCluster").create(&strict(), &object("MqttCluster", "numbers", numbers)).await.unwrap();
    let guarded = "{replicas: 1, mqtt: {rates: {connectionsPerAddress: 20, publishesPerClient: 100, bytesPerClient: 1Mi}}, bans: [\
        {clientId: a}, {user: b, until: '2026-12-24T18:00:00Z', reason: loud}, {address: 10.0.0.1}, {address: 'fd00::/8'}]}";
    api(client, "MqttCluster").create(&strict(), &object("MqttCluster", "guarded", guarded)).await.unwrap();
}

async fn transitions_are_held(client: &kube::Client) {
    let clusters = api(client, "MqttCluster");
    let patch = |spec: Value| {
        let clusters = clusters.clone();
        async move {
            let patch = Patch::Merge(json!({"spec": spec}));
            clusters.patch("prod", &PatchParams::default(), &patch).await.map_err(|error| error.to_string())
        }
    };
    let error = patch(json!({"shards": 16})).await.unwrap_err();
    assert!(error.contains("shards cannot change after creation"), "{error}");
    patch(json!({"fence": {"lease": "10s"}})).await.unwrap();
    storage_can_change_until_the_cluster_is_formed(&clusters).await;
    let error = patch(json!({"fence": {"lease": "20s"}})).await.unwrap_err();
    assert!(error.contains("fence.lease cannot change once the cluster is formed"), "{error}");
    patch(json!({"fence": {"closeClientsAfter": "20s"}})).await.unwrap();
    let listener = |name, port| json!({"listeners": [{"name": name, "port": port}]});
    patch(listener("mqtt", 1884)).await.unwrap();
    let error = patch(listener("plain", 1884)).await.unwrap_err();
    assert!(error.contains("cannot get another name"), "{error}");
    let users = api(client, "MqttUser");
    let rename = Patch::Merge(json!({"spec": {"username": "other"}}));
    let error = users.patch("good", &PatchParams::default(), &rename).await.unwrap_err().to_string();
    assert!(error.contains("username cannot change"), "{error}");
    let moved = Patch::Merge(json!({"spec": {"clusterRef": {"name": "other"}}}));
    let error = users.patch("good", &PatchParams::default(), &moved).await.unwrap_err().to_string();
    assert!(error.contains("clusterRef cannot change"), "{error}");
}

async fn storage_can_change_until_the_cluster_is_formed(clusters: &Api<DynamicObject>) {
    let set = async |storage: Value| {
        let patch = Patch::Merge(json!({"spec": {"storage": storage}}));
        clusters.patch("prod", &PatchParams::default(), &patch).await.map_err(|error| error.to_string())
    };
    set(json!({"size": "20Gi", "storageClassName": "fsat"})).await.unwrap();
    set(json!({"storageClassName": "fast"})).await.unwrap();
    let status = json!({"replicas": 0, "readyReplicas": 0, "ready": "", "selector": "", "alertsFiring": 0, "alerts": [],
        "nodes": [], "conditions": []});
    let write = async |status: &Value| {
        clusters.patch_status("prod", &PatchParams::default(), &Patch::Merge(json!({"status": status}))).await.unwrap();
    };
    write(&status).await;
    set(json!({"size": "30Gi"})).await.unwrap();
    write(&json!({"clusterId": "3f0e", "volumeSize": "30Gi"})).await;
    for storage in [json!({"storageClassName": null}), json!({"accessMode": "ReadWriteOncePod"})] {
        let error = set(storage.clone()).await.unwrap_err();
        assert!(error.contains("cannot change once the cluster is formed"), "{storage}: {error}");
    }
    // As long as the claims have not got a size, it can be taken back.
    set(json!({"size": "50Gi"})).await.unwrap();
    set(json!({"size": "40Gi"})).await.unwrap();
    let error = set(json!({"size": "29Gi"})).await.unwrap_err();
    assert!(error.contains("volumes grow and never shrink"), "{error}");
    let error = set(json!({"size": "1e2000000000"})).await.unwrap_err();
    assert!(error.contains(BYTES), "{error}");
    set(json!({"deletionPolicy": "Delete"})).await.unwrap();
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn the_examples_are_accepted_as_they_are() {
    let server = started().await;
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let mut accepted = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
        let documents: Vec<DynamicObject> = serde_saphyr::from_multiple(&text).unwrap();
        for document in documents {
            let types = document.types.clone().unwrap();
            if types.api_version != "covey.io/v1alpha1" {
                continue;
            }
            let resource = api(&server.client, &types.kind);
            let request = axum::http::Request::post(format!("{}?fieldValidation=Strict", resource.resource_url()))
                .header("content-type", "application/json")
                .body(serde_json::to_vec(&document).unwrap())
                .unwrap();
            server.client.request::<Value>(request).await.unwrap();
            accepted += 1;
        }
    }
    assert!(accepted >= 3, "only {accepted} documents were found");
}
