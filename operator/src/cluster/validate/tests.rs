use std::num::NonZeroU32;

use super::*;
use crate::test_support::cluster;

fn validated(spec: &str) -> Result<ValidatedCluster, Error> {
    validate(&cluster(spec), &ImageDefaults::default())
}

#[test]
fn three_lines_of_spec_are_enough() {
    let validated = validated("{replicas: 3}").unwrap();
    assert_eq!(validated.replicas, 3);
    assert_eq!(validated.listeners, [config::Listener::new("mqtt", 1883)]);
    assert_eq!(validated.mqtt, config::Mqtt::default());
    assert_eq!(validated.sessions, config::Sessions::default());
    assert_eq!(validated.fence, config::Fence::default());
    assert_eq!(validated.drain, config::Drain::default());
    assert_eq!(validated.storage.reserve, config::Storage::default());
    assert_eq!(validated.anonymous, None);
}

#[test]
fn listeners_with_tls_name_their_secrets() {
    let spec = "{listeners: [{name: mqtt, port: 1883}, {name: wss, protocol: wss, port: 8443, \
                tls: {secretName: own, clientAuth: Optional, clientCaSecretName: devices}, \
                webSocket: {path: /, origins: [https://shop.example.org]}, proxyProtocol: {trusted: [10.0.0.0/8]}}]}";
    let validated = validated(spec).unwrap();
    let wanted = config::Listener {
        protocol: config::Protocol::Wss,
        client_auth: config::ClientAuth::Optional,
        web_socket: config::WebSocket { path: "/".into(), origins: vec!["https://shop.example.org".into()] },
        proxies: vec!["10.0.0.0/8".parse().unwrap()],
        ..config::Listener::new("wss", 8443)
    };
    assert_eq!(validated.listeners, [config::Listener::new("mqtt", 1883), wanted]);
    let secrets = |listener: &str, certificate: &str, client_ca: Option<&str>| ListenerSecrets {
        listener: listener.into(),
        certificates: vec![certificate.into()],
        client_ca: client_ca.map(str::to_owned),
    };
    assert_eq!(validated.listener_secrets, [secrets("wss", "own", Some("devices"))]);
}

#[test]
fn a_manifest_that_no_api_server_saw_is_refused_in_sentences() {
    for (spec, sentence) in [
        ("{replicas: 0}", "at least 1"),
        ("{replicas: 100}", "must not exceed 99"),
        ("{storage: {size: lots}}", "storage.size: \"lots\" must be a number of bytes"),
        ("{sessions: {expiryMax: 1d}}", "sessions.expiryMax: \"1d\" must be a duration"),
        ("{sessions: {expiryWhenUnset: 200h}}", "must not exceed"),
        ("{fence: {lease: 1s}}", "fence.lease"),
        ("{mqtt: {maxPacketSize: 1Gi}}", "between 1Ki and 16Mi"),
        ("{listeners: [{name: a, port: 2000}, {name: b, port: 2000}]}", "needs a unique port"),
        ("{listeners: [{name: a, port: 2000, protocol: mqtts}]}", "tls is needed"),
        ("{listeners: [{name: a, port: 2000, tls: {secretName: a}}]}", "tls is needed"),
        ("{listeners: [{name: a, port: 2000, protocol: wss, tls: {secretName: a, clientAuth: Required}}]}", "clientCa"),
        ("{listeners: [{name: a, port: 2000, protocol: ws, webSocket: {path: mqtt}}]}", "must look like /mqtt"),
        ("{listeners: [{name: a, port: 2000, webSocket: {}}]}", "webSocket needs"),
        (
            "{listeners: [{name: a, port: 2000, proxyProtocol: {trusted: [10.0.0.1/8]}}]}",
            "must be a block of addresses",
        ),
        ("{mqtt: {maxKeepAlive: 1s}}", "mqtt.maxKeepAlive must be between"),
        ("{mqtt: {rates: {connectionsPerAddress: 0}}}", "connectionsPerAddress must be between 1 and 100000"),
        ("{mqtt: {rates: {publishesPerClient: 1000001}}}", "publishesPerClient must be between 1 and 1000000"),
        ("{mqtt: {rates: {bytesPerClient: 0}}}", "bytesPerClient must be at least 1Ki"),
        ("{acl: {maxImpact: {clients: 0}}}", "acl.maxImpact.clients must be between 1 and 100000000"),
        ("{bans: [{user: a}, {user: a, clientId: b}]}", "bans[1] must have exactly one of clientId, user and address"),
        ("{bans: [{address: 10.0.0.1/8}]}", "without bits beyond the prefix"),
        ("{bans: [{user: a, until: tomorrow}]}", "bans[0] has an end that is no time"),
        ("{acl: {anonymousRules: [{allow: [Publish], topics: [a]}]}}", "need acl.anonymous"),
        ("{acl: {anonymous: true, anonymousRules: [{allow: [Publish], topics: ['a#']}]}}", "# must be the last level"),
        ("{resources: {limits: {memory: much}}}", "resources.limits.memory"),
        ("{resources: {limits: {memory: 64Mi}}, mqtt: {maxRetainedBytes: 1Mi}}", "at least 128Mi"),
        ("{resources: {requests: {memory: 2Gi}}}", "must not exceed resources.limits.memory"),
        ("{resources: {requests: {cpu: 2}, limits: {cpu: 1500m}}}", "must not exceed resources.limits.cpu"),
        ("{resources: {requests: {memory: 2Gi}, limits: {cpu: 2}}}", "must not exceed resources.limits.memory"),
        ("{resources: {limits: {cpu: 2}}, mqtt: {maxRetainedBytes: 1Gi}}", "half of resources.limits.memory"),
        ("{resources: {limits: {cpu: 0}}}", "limits.cpu must be more than 0"),
        ("{mqtt: {maxRetainedBytes: 1Gi}}", "half of resources.limits.memory"),
        ("{sessions: {maxQueuedBytes: 0}}", "maxQueuedBytes must be at least 1Ki"),
        ("{mqtt: {maxInflight: 0}}", "mqtt.maxInflight must be between 1 and 128"),
        ("{mqtt: {retainedRatePerUser: 0}}", "mqtt.retainedRatePerUser must be"),
        ("{sessions: {maxQueuedBytesPerUser: 1023Ki}}", "maxQueuedBytesPerUser must be at least 1Mi"),
        ("{fence: {closeClientsAfter: 0s}}", "between 1s and 10m"),
        ("{rollout: {drain: {deadline: 2h}}}", "must not exceed 1h"),
    ] {
        let error = validated(spec).unwrap_err().to_string();
        assert!(error.contains(sentence), "{spec}: {error}");
    }
}

#[test]
fn rates_reach_the_brokers_and_only_those_that_are_set() {
    let rates = |spec: &str| validated(spec).unwrap().mqtt.rates;
    assert_eq!(rates("{}"), config::Rates::default());
    let set = rates("{mqtt: {rates: {publishesPerClient: 100, bytesPerClient: 8Gi}}}");
    assert_eq!((set.connections_per_address, set.publishes_per_client), (None, NonZeroU32::new(100)));
    assert_eq!(set.bytes_per_client, Some(NonZeroU32::MAX));
    for scope in ["User", "Address", "Listener"] {
        for field in ["connections", "publishes", "bytes"].map(|what| format!("{what}Per{scope}")) {
            let with = |value: u32| format!("{{mqtt: {{rates: {{{field}: {value}}}}}}}");
            assert_eq!(serde_json::to_string(&rates(&with(2048))).unwrap(), format!("{{\"{field}\":2048}}"));
            assert!(validated(&with(0)).unwrap_err().to_string().contains(&format!("mqtt.rates.{field} must be")));
        }
    }
}

#[test]
fn a_ban_that_is_not_valid_holds_up_no_other() {
    let spec =
        "{replicas: 0, bans: [{}, {user: ann, until: '2026-12-24T18:00:00Z', reason: loud}, {address: 10.0.0.1}]}";
    let bans: Vec<String> = basics(&cluster(spec), 0).bans.iter().map(Ban::to_string).collect();
    assert_eq!(bans, ["user \"ann\" is banned: \"loud\"", "address 10.0.0.1/32 is banned"]);
}

#[test]
fn a_ban_until_the_last_day_of_the_calendar_has_no_end() {
    let bans = validated("{bans: [{user: ann, until: '9999-12-31T23:59:59Z'}]}").unwrap().bans;
    assert!(matches!(bans[..], [Ban { until: None, .. }]), "{bans:?}");
}

#[test]
fn bans_have_room_beside_the_access_document() {
    let bans =
        |count: usize| format!("{{bans: [{}]}}", vec![format!("{{user: {}}}", "u".repeat(256)); count].join(", "));
    assert_eq!(validated(&bans(80)).unwrap().bans.len(), 80);
    let spec = bans(100);
    assert!(validated(&spec).unwrap_err().to_string().contains("bytes as JSON: only the first"));
    let kept = basics(&cluster(&spec), 0).bans;
    assert!(kept.len() > 80 && covey_contract::bans::to_json(&kept).len() <= covey_contract::bans::FILE_BYTES);
    assert!(validated(&bans(101)).unwrap_err().to_string().contains("must not have more than 100 entries"));
}

#[test]
fn a_lower_expiry_maximum_alone_is_enough() {
    let validated = validated("{sessions: {expiryMax: 1h}}").unwrap();
    assert_eq!(validated.sessions.expiry_when_unset, Duration::from_hours(1));
}

#[test]
fn a_subscription_is_allowed_in_part_only_where_the_cluster_says_so() {
    let in_part = |spec| validated(spec).unwrap().mqtt.grants_in_part;
    assert!(!in_part("{replicas: 3}") && in_part("{acl: {onPartialDeny: Filter}}"));
}

#[test]
fn an_invalid_rest_leaves_the_anonymous_rules_and_invalid_rules_admit_no_anonymous_client() {
    let rules = |spec: &str| basics(&cluster(spec), 0).anonymous.map(|rules| rules.len());
    let good = "acl: {anonymous: true, anonymousRules: [{allow: [Publish], topics: [a]}]}";
    assert_eq!(rules(&format!("{{replicas: 2, storage: {{size: lots}}, {good}}}")), Some(1));
    for bad in ["a#", "{username}/a", "a/{clientId}", r"a\0b"] {
        let acl =
            format!("{{acl: {{anonymous: true, anonymousRules: [{{allow: [Publish], topics: [a, \"{bad}\"]}}]}}}}");
        assert_eq!(rules(&acl), None, "{acl}");
        let error = validated(&acl).unwrap_err().to_string();
        assert!(error.contains("no anonymous client is admitted"), "{error}");
    }
}

#[test]
fn anonymous_rules_cannot_fill_the_access_document() {
    let topics = vec!["t".repeat(500); 32].join(", ");
    let rules = |count: usize| vec![format!("{{allow: [Publish], topics: [{topics}]}}"); count].join(", ");
    let acl = |count| format!("{{acl: {{anonymous: true, anonymousRules: [{}]}}}}", rules(count));
    assert!(basics(&cluster(&acl(3)), 0).anonymous.is_some());
    assert!(basics(&cluster(&acl(5)), 0).anonymous.is_none());
    assert!(validated(&acl(5)).unwrap_err().to_string().contains("at most 65536 are permitted"));
}

#[test]
fn every_problem_is_named_at_once() {
    let error = validated("{replicas: 0, storage: {size: lots}}").unwrap_err();
    assert_eq!(error.problems.len(), 3, "{error}");
}

#[test]
fn the_manifests_image_comes_first_then_the_operators_own() {
    let defaults = ImageDefaults {
        image: "registry/covey:9".into(),
        pull_secrets: vec!["ours".into()],
        ..ImageDefaults::default()
    };
    let secrets = |spec: &str| super::validate(&cluster(spec), &defaults).unwrap().pull_secrets;
    assert_eq!(secrets("{}"), ["ours"]);
    assert_eq!(secrets("{image: {repository: r/covey, pullSecrets: [theirs]}}"), ["theirs"]);
    for (spec, image) in [
        ("{}", "registry/covey:9"),
        ("{image: {pullPolicy: Always}}", "registry/covey:9"),
        ("{image: {repository: r/covey}}", concat!("r/covey:", env!("CARGO_PKG_VERSION"))),
        ("{image: {repository: r/covey, tag: x}}", "r/covey:x"),
        ("{image: {repository: r/covey, tag: x, digest: ''}}", "r/covey:x"),
        (
            "{image: {repository: r/covey, tag: x, digest: 'sha256:0123456789abcdef0123456789abcdef'}}",
            "r/covey@sha256:0123456789abcdef0123456789abcdef",
        ),
    ] {
        assert_eq!(super::validate(&cluster(spec), &defaults).unwrap().image, image, "{spec}");
    }
}

#[test]
fn a_small_volume_keeps_a_percentage_free() {
    let validated = validated("{storage: {size: 1Gi}}").unwrap();
    assert_eq!(validated.storage.reserve, config::Storage { reserve_percent: 10, reserve_min_bytes: 0 });
}

#[test]
fn sources_that_no_network_policy_could_have_are_refused() {
    let from = |peer: &str| format!("{{listeners: [{{name: mqtt, port: 1883, from: [{peer}]}}]}}");
    let good = "{podSelector: {}}, {podSelector: {matchLabels: {app: a}}, namespaceSelector: {matchExpressions: \
        [{key: a/b, operator: In, values: [c]}, {key: d, operator: Exists}]}}, \
        {ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}, {ipBlock: {cidr: '::/0'}}";
    assert_eq!(validated(&from(good)).unwrap().network.listeners["mqtt"].len(), 4);
    assert!(validated("{}").unwrap().network.listeners.is_empty());
    for (peer, sentence) in [
        ("", "listeners[mqtt].from must not be empty"),
        ("{}", "a source has podSelector, namespaceSelector, both, or ipBlock"),
        ("{podSelector: {}, ipBlock: {cidr: 10.0.0.0/8}}", "a source with ipBlock has no selector"),
        (
            "{podSelector: {matchLables: {app: a}}}",
            "has a field that the NetworkPolicyPeer of Kubernetes does not have",
        ),
        ("{podSelector: {matchLabels: {'a b': c}}}", "a b=c is not a label"),
        ("{podSelector: {matchLabels: {a: 'b c'}}}", "a=b c is not a label"),
        ("{podSelector: {matchExpressions: [{key: a, operator: In}]}}", "operators In and NotIn need values"),
        ("{podSelector: {matchExpressions: [{key: a, operator: Exists, values: [b]}]}}", "DoesNotExist have none"),
        ("{podSelector: {matchExpressions: [{key: a, operator: Is, values: [b]}]}}", "no others exist"),
        ("{podSelector: {matchExpressions: [{key: a, operator: In, values: ['b c']}]}}", "does not have labels"),
        ("{podSelector: {matchExpressions: [{operator: Exists}]}}", "lacks a required one"),
        ("{ipBlock: {cidr: 10.0.0.0}}", "\"10.0.0.0\" must be a block of addresses"),
        ("{ipBlock: {cidr: 10.0.0.0/8, except: [11.0.0.0/16]}}", "except must be smaller blocks within cidr"),
        ("{ipBlock: [10.0.0.0/8, 1]}", "must be a NetworkPolicyPeer"),
    ] {
        let error = validated(&from(peer)).unwrap_err().to_string();
        assert!(error.contains(sentence), "{peer}: {error}");
    }
    let many = from(&vec!["{podSelector: {}}"; 17].join(", "));
    assert!(validated(&many).unwrap_err().to_string().contains("must not have more than 16 entries"));
    for spec in [
        "{networkPolicy: {enabled: false, monitoringFrom: [{podSelector: {}}]}}",
        "{networkPolicy: {enabled: false}, listeners: [{name: mqtt, port: 1883, from: [{podSelector: {}}]}]}",
    ] {
        assert!(validated(spec).unwrap_err().to_string().contains("need networkPolicy.enabled: true"), "{spec}");
    }
}

#[test]
fn a_placement_that_no_pod_could_have_is_refused() {
    let affinity = "{placement: {affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: \
        [{topologyKey: kubernetes.io/hostname}]}}}}";
    assert!(validated(affinity).unwrap().placement.affinity.is_some());
    for (spec, sentence) in [
        ("{placement: {topologyKey: 'a b'}}", "topologyKey must be the key of a label"),
        ("{placement: {nodeSelector: {'a b': c}}}", "nodeSelector: a b=c is not a label"),
        ("{placement: {nodeSelector: {a: 'b c'}}}", "is not a label"),
        ("{placement: {priorityClassName: Bad_Name}}", "must be the name of a PriorityClass"),
        ("{placement: {tolerations: [{value: a}]}}", "or operator Exists and no key"),
        ("{placement: {tolerations: [{key: a, operator: Exists, value: b}]}}", "has no value"),
        ("{placement: {tolerations: [{key: a, tolerationSeconds: 5}]}}", "needs effect NoExecute"),
        ("{placement: {affinity: {nodeAffinity: [1]}}}", "must be the affinity of a Pod"),
        ("{placement: {affinity: {nodeAfinity: {}}}}", "does not have"),
    ] {
        let error = validated(spec).unwrap_err().to_string();
        assert!(error.contains(sentence), "{spec}: {error}");
    }
}

#[test]
fn services_that_kubernetes_would_refuse_are_refused() {
    let good = "{listeners: [{name: a, port: 8883}, {name: b, port: 1883}], service: {type: LoadBalancer, \
        ports: [{name: a, port: 1883, nodePort: 30883}, {name: b, port: 80}], loadBalancerClass: example.org/internal, \
        loadBalancerSourceRanges: [10.0.0.0/8, 'fd00::/8'], ipFamilyPolicy: RequireDualStack, ipFamilies: [IPv6, IPv4], \
        perBroker: {enabled: true, hostTemplate: 'mqtt-{ordinal}.example.org'}}}";
    assert!(validated(good).is_ok(), "{:?}", validated(good));
    let two = "listeners: [{name: a, port: 8883}, {name: b, port: 1883}]";
    for (spec, sentence) in [
        ("{service: {ports: [{name: mqtts, port: 443}]}}", "must be the name of a listener"),
        ("{service: {ports: [{name: mqtt}, {name: mqtt}]}}", "only once"),
        ("{service: {ports: [{name: mqtt, port: 0}]}}", "between 1 and 65535"),
        (
            format!("{{{two}, service: {{ports: [{{name: a, port: 1883}}]}}}}").as_str(),
            "a port of the Service of its own",
        ),
        ("{service: {ports: [{name: mqtt, nodePort: 30000}]}}", "nodePort needs service.type"),
        ("{service: {loadBalancerClass: a}}", "need service.type LoadBalancer"),
        ("{service: {type: NodePort, loadBalancerSourceRanges: [10.0.0.0/8]}}", "need service.type LoadBalancer"),
        ("{service: {type: LoadBalancer, loadBalancerSourceRanges: [10.0.0.1/8]}}", "must be a block of addresses"),
        ("{service: {ipFamilies: [IPv4, IPv6]}}", "need ipFamilyPolicy"),
        ("{service: {perBroker: {hostTemplate: 'm-{ordinal}'}}}", "needs perBroker.enabled"),
        ("{service: {perBroker: {enabled: true, hostTemplate: mqtt.example.org}}}", "with {ordinal} in it"),
        ("{service: {annotations: {'bad key!': x}}}", "is not the key of an annotation"),
    ] {
        let error = validated(spec).unwrap_err().to_string();
        assert!(error.contains(sentence), "{spec}: {error}");
    }
}

#[test]
fn metadata_that_would_be_refused_does_not_reach_the_access_document() {
    for (metadata, sentence) in [
        ("{labels: {'a b': c}}", "a b=c is not a label"),
        ("{labels: {covey.io/cluster: other}}", "covey.io/cluster is a label that the operator sets"),
        ("{annotations: {'a b': c}}", "is not the key of an annotation"),
    ] {
        let spec = format!("{{inheritedMetadata: {metadata}}}");
        let error = validated(&spec).unwrap_err().to_string();
        assert!(error.contains(sentence), "{spec}: {error}");
        assert_eq!(basics(&cluster(&spec), 0).inherited, Metadata::default());
    }
    let good = "{inheritedMetadata: {labels: {team: press}, annotations: {example.org/cost: '7'}}}";
    assert_eq!(basics(&cluster(good), 0).inherited, validated(good).unwrap().inherited);
}

#[test]
fn a_pod_template_adds_and_changes_nothing_that_the_operator_relies_on() {
    let good = "{metadata: {labels: {team: press}}, spec: {volumes: [{name: ca, secret: {secretName: ca}}], \
        securityContext: {supplementalGroups: [7]}, initContainers: [{name: wait, image: busybox}], containers: [\
        {name: broker, env: [{name: TZ, value: UTC}], volumeMounts: [{name: ca, mountPath: /etc/ca}]}, \
        {name: proxy, image: envoy, ports: [{name: tls, containerPort: 8883}], resources: {limits: {cpu: 1}}}]}}";
    let validated = |template: &str| validated(&format!("{{podTemplate: {template}}}"));
    assert!(validated(good).is_ok(), "{:?}", validated(good));
    let container = |fields: &str| format!("{{spec: {{containers: [{{name: x, image: envoy, {fields}}}]}}}}");
    let broker = |fields: &str| format!("{{spec: {{containers: [{{name: broker, {fields}}}]}}}}");
    for (template, sentence) in [
        ("{metadata: {labels: {app.kubernetes.io/component: other}}}".to_owned(), "a label that the operator sets"),
        ("{spec: {hostNetwork: true}}".into(), "podTemplate.spec.hostNetwork cannot be set"),
        ("{spec: {nodeSelector: {a: b}}}".into(), "see also placement"),
        ("{spec: {containers: none}}".into(), "must be a part of the spec of a Pod"),
        (container("imagee: z"), "podTemplate.spec.containers[0].imagee: a Pod has no such field"),
        ("{spec: {containers: [{image: envoy}]}}".into(), "needs a name"),
        ("{spec: {initContainers: [{name: x}]}}".into(), "needs an image"),
        ("{spec: {volumes: [{name: data, emptyDir: {}}]}}".into(), "volume data is one of the broker's own"),
        (broker("image: other"), "image of container broker cannot be set"),
        (broker("env: [{name: POD_NAME, value: a-7}]"), "the operator sets POD_NAME"),
        (broker("volumeMounts: [{name: x, mountPath: /var/lib/covey/x}]"), "is a directory of the broker"),
        (container("ports: [{name: mqtt, containerPort: 9}]"), "port of container x is used by another one"),
        (container("ports: [{containerPort: 7883}]"), "port of container x is used by another one"),
        (container("ports: [{containerPort: 9, hostPort: 9}]"), "container x must not have a hostPort"),
        (container("securityContext: {privileged: true}"), "container x must not be privileged"),
        (container("securityContext: {allowPrivilegeEscalation: true}"), "allowPrivilegeEscalation: false"),
        (container("securityContext: {runAsUser: 0}"), "container x must not run as user 0"),
        (container("securityContext: {runAsNonRoot: false}"), "must have runAsNonRoot: true"),
        (container("securityContext: {capabilities: {add: [NET_ADMIN]}}"), "must not add a capability"),
        (container("securityContext: {capabilities: {drop: [CHOWN]}}"), "must drop the capabilities ALL"),
        (container("securityContext: {procMount: Unmasked}"), "must have the default procMount"),
        (container("securityContext: {seccompProfile: {type: Unconfined}}"), "must have a profile of seccomp"),
        ("{spec: {volumes: [{name: x, hostPath: {path: /}}]}}".into(), "volume x must not have the source hostPath"),
        (
            "{spec: {securityContext: {sysctls: [{name: kernel.msgmax, value: '1'}]}}}".into(),
            "must not set kernel.msgmax",
        ),
    ] {
        let error = validated(&template).unwrap_err().to_string();
        assert!(error.contains(sentence), "{template}: {error}");
    }
}

#[test]
fn a_database_with_the_tables_of_emqx_needs_a_host_and_a_secret() {
    let with = |fields: &str| format!("{{authentication: {{sql: {{host: db, secretName: db-login{fields}}}}}}}");
    let sql = |fields: &str| validated(&with(fields)).unwrap().sql.unwrap();
    let defaults = sql("");
    assert_eq!((defaults.settings.port, defaults.settings.tls, defaults.secret.as_str()), (3306, true, "db-login"));
    assert_eq!(defaults.settings.user_query.parameters().len(), 1);
    assert_eq!(defaults.settings.acl_query.parameters().len(), 3);
    assert_eq!(sql(", driver: PostgreSQL").settings.port, 5432);
    for (fields, sentence) in [
        (", userQuery: \"select password from u where name = '%P'\"", "authentication.sql.userQuery has %P, which"),
        (", userQuery: select password from u", "userQuery must look for the user name"),
        (", aclQuery: \"select 1 where a = 'u:%u'\"", "authentication.sql.aclQuery has %u within the text"),
        (", passwordHash: sha3", "authentication.sql.passwordHash must be plain"),
        (", cacheTtl: 1s", "cacheTtl must be between 5s and 1h"),
        (", port: 0", "port must be between"),
    ] {
        let error = validated(&with(fields)).unwrap_err().to_string();
        assert!(error.contains(sentence), "{fields}: {error}");
    }
}

#[test]
fn tokens_need_an_issuer_and_an_audience() {
    for (fields, sentence) in [
        ("issuer: '', audience: a", "authentication.jwt.issuer must be"),
        ("issuer: a, audience: ''", "authentication.jwt.audience must be"),
        ("issuer: a, audience: b, clientIdClaim: ''", "must be names of claims"),
    ] {
        let spec = format!("{{authentication: {{jwt: {{secretName: keys, {fields}}}}}}}");
        let error = validated(&spec).unwrap_err().to_string();
        assert!(error.contains(sentence), "{fields}: {error}");
    }
}

#[test]
fn an_http_service_of_users_needs_a_url() {
    for (fields, sentence) in [
        ("url: users.example", "authentication.http.url must be a URL"),
        ("url: 'ftp://users.example'", "authentication.http.url must be a URL"),
        ("url: 'https:///mqtt'", "authentication.http.url must be a URL"),
        ("url: 'https://users.example', secretName: A_B", "authentication.http.secretName must be"),
    ] {
        let error = validated(&format!("{{authentication: {{http: {{{fields}}}}}}}")).unwrap_err().to_string();
        assert!(error.contains(sentence), "{fields}: {error}");
    }
    assert!(validated("{authentication: {http: {url: 'http://[::1]:8080/mqtt?site=7'}}}").is_ok());
}

#[test]
fn a_listener_or_a_hint_that_cannot_work_names_what_it_needs() {
    let listener = |fields: &str| format!("{{listeners: [{{name: a, port: 1883, {fields}}}]}}");
    for (spec, sentence) in [
        (listener("authentication: []"), "authentication must not be empty"),
        (listener("authentication: [Password, Sql]"), "listener a accepts Sql, which needs authentication.sql"),
        (listener("authentication: [X509]"), "needs tls.clientAuth"),
        (listener("authentication: [Anonymous]"), "needs acl.anonymous"),
        (listener("maxPacketSize: 1Mi"), "between 1Ki and mqtt.maxPacketSize"),
        (listener("maxConnectionsPerNode: 0"), "listeners[].maxConnectionsPerNode must be"),
        (listener("rates: {publishesPerClient: 0}"), "listeners[].rates.publishesPerClient must be"),
        (listener("rates: {bytesPerClient: 100}"), "listeners[].rates.bytesPerClient must be at least 1Ki"),
        ("{mqtt: {responseInformation: 'a/#'}}".into(), "must be a topic without + and #"),
        ("{rollout: {drain: {serverReference: true}}}".into(), "needs service.perBroker.hostTemplate"),
    ] {
        let error = validated(&spec).unwrap_err().to_string();
        assert!(error.contains(sentence), "{spec}: {error}");
    }
}
