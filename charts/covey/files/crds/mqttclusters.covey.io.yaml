# Generated from the types by `cargo run -p covey-crds --example generate`; do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: mqttclusters.covey.io
spec:
  group: covey.io
  names:
    categories:
    - covey
    kind: MqttCluster
    plural: mqttclusters
    shortNames:
    - mqc
    singular: mqttcluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.ready
      name: Ready
      type: string
    - jsonPath: .status.quorum.state
      name: Quorum
      type: string
    - jsonPath: .status.totals.connections
      name: Conns
      type: integer
    - jsonPath: .status.totals.sessions
      name: Sessions
      type: integer
    - jsonPath: .status.acl.revision
      name: AclRev
      type: string
    - jsonPath: .status.conditions[?(@.type=="Progressing")].reason
      name: Rollout
      type: string
    - jsonPath: .status.alertsFiring
      name: Alerts
      type: integer
    - jsonPath: .status.version.current
      name: Version
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A clustered MQTT broker that keeps every message it acknowledges. All fields
          have defaults; decide on replicas and storage.size.
        properties:
          spec:
            description: Desired state of the cluster.
            properties:
              acl:
                default:
                  anonymous: false
                  anonymousRules: []
                  maxImpact:
                    clients: 50
                  onPartialDeny: Refuse
                description: >-
                  Anonymous clients, users of other namespaces, and subscriptions that the rules
                  allow only in part.
                properties:
                  anonymous:
                    default: false
                    description: >-
                      Accepts clients without user name and password, limited to what anonymousRules
                      allow. Default false. A change rolls the pods.
                    type: boolean
                  anonymousRules:
                    default: []
                    description: Access rules of anonymous clients, at most 32. A change does not restart pods.
                    items:
                      description: "Allows or denies actions on topics. Rules have no order: a deny wins over any allow, and what no rule allows is denied."
                      properties:
                        allow:
                          description: Actions that this rule allows.
                          items:
                            description: Action that a rule applies to.
                            enum:
                            - Publish
                            - Subscribe
                            type: string
                          maxItems: 2
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: set
                        deny:
                          description: Actions that this rule denies. A deny wins over every allow.
                          items:
                            description: Action that a rule applies to.
                            enum:
                            - Publish
                            - Subscribe
                            type: string
                          maxItems: 2
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: set
                        maxQos:
                          description: "Highest QoS that the rule applies to, 0 to 2. Absent: every QoS."
                          maximum: 2.0
                          minimum: 0.0
                          type: integer
                        onDenial:
                          description: "What happens to a client that this rule denies a publish or a subscription. Ignore: it stays connected; a publisher at QoS 0 or with MQTT 3.1.1 does not learn that its message is dropped. Disconnect: it is disconnected with 0x87. Absent: it is disconnected only if no acknowledgement can carry the refusal. If several rules deny, the strictest decides."
                          enum:
                          - Ignore
                          - Disconnect
                          - null
                          type: string
                        retain:
                          description: "Retain flag of the messages that the rule applies to. Absent: both."
                          type: boolean
                        topics:
                          description: >-
                            Topic filters, 1 to 32. `+` matches one level, a final `#` all further levels.
                            `{username}` and `{clientId}` stand for one whole level.
                          items:
                            maxLength: 512
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: a topic cannot contain NUL
                              rule: "!self.contains('\\u0000')"
                            - message: "# must be the last level and stand alone: write plant/#, not plant/#/x or plant#"
                              rule: "!self.matches('[^/]#|#[^/]|#/')"
                            - message: "+ must stand alone in its level: write plant/+/state, not plant/line+/state"
                              rule: "!self.matches('[^/][+]|[+][^/]')"
                            - message: "{username} must stand alone in its level: write user/{username}/in, not user/x{username}/in"
                              rule: "!self.matches('[^/][{]username[}]|[{]username[}][^/]')"
                            - message: "{clientId} must stand alone in its level: write client/{clientId}/in, not client/x{clientId}/in"
                              rule: "!self.matches('[^/][{]clientId[}]|[{]clientId[}][^/]')"
                          maxItems: 32
                          minItems: 1
                          type: array
                      required:
                      - topics
                      type: object
                      x-kubernetes-validations:
                      - message: a rule has either allow or deny, with a list of Publish and Subscribe
                        rule: has(self.allow) != has(self.deny)
                      - message: "clients cannot publish to $share: name the topic itself, without $share/<name>/"
                        rule: "!(has(self.allow) && self.allow.exists(a, a == 'Publish') || has(self.deny) && self.deny.exists(a, a == 'Publish')) || !self.topics.exists(t, t == '$share' || t.startsWith('$share/'))"
                      - message: "a shared subscription is checked against its filter: leave out $share/<name>/"
                        rule: >-
                          has(self.allow) && self.allow.exists(a, a == 'Publish') || has(self.deny) &&
                          self.deny.exists(a, a == 'Publish') || !self.topics.exists(t, t == '$share' ||
                          t.startsWith('$share/'))
                      - message: "retain applies to published messages: it needs Publish among the actions"
                        rule: "!has(self.retain) || has(self.allow) && self.allow.exists(a, a == 'Publish') || has(self.deny) && self.deny.exists(a, a == 'Publish')"
                      - message: "a deny of Subscribe holds for every QoS: leave out maxQos, or deny Publish in a rule of its own"
                        rule: "!has(self.maxQos) || !has(self.deny) || !self.deny.exists(a, a == 'Subscribe')"
                      - message: onDenial belongs to a rule with deny
                        rule: "!has(self.onDenial) || has(self.deny)"
                    maxItems: 32
                    type: array
                  maxImpact:
                    default:
                      clients: 50
                    description: >-
                      How much a change of MqttUsers and MqttAcls may take away without approval. A
                      change does not restart pods.
                    properties:
                      clients:
                        default: 50
                        description: >-
                          Connected clients whose users may be deleted, or lose a right, at once, 1 to
                          100000000; default 50. With more, these users stay as they are, and condition
                          AclSynced has the reason AclChangeHeld and the command that approves the change.
                        maximum: 100000000.0
                        minimum: 1.0
                        type: integer
                    type: object
                  namespaceSelector:
                    description: "Selects other namespaces whose MqttUsers are admitted. These write their own rules, and only the denies of this namespace's MqttAcls limit them. Absent: none. Empty ({}): all. Needs an operator that watches all namespaces. A change does not restart pods."
                    properties:
                      matchExpressions:
                        items:
                          properties:
                            key:
                              maxLength: 317
                              minLength: 1
                              type: string
                            operator:
                              enum:
                              - In
                              - NotIn
                              - Exists
                              - DoesNotExist
                              type: string
                            values:
                              items:
                                maxLength: 63
                                type: string
                              maxItems: 16
                              type: array
                          required:
                          - key
                          - operator
                          type: object
                          x-kubernetes-validations:
                          - message: operators In and NotIn need values, Exists and DoesNotExist have none
                            rule: >-
                              (self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) >
                              0)
                        maxItems: 16
                        type: array
                      matchLabels:
                        additionalProperties:
                          maxLength: 63
                          type: string
                        maxProperties: 16
                        type: object
                    type: object
                  onPartialDeny:
                    default: Refuse
                    description: "Refuse: a subscription is refused unless the rules allow every topic that its filter matches. Filter: it is granted if they allow one, and the others are not delivered. Default Refuse. A change rolls the pods."
                    enum:
                    - Refuse
                    - Filter
                    type: string
                type: object
                x-kubernetes-validations:
                - message: "anonymousRules need anonymous: true"
                  rule: self.anonymous || size(self.anonymousRules) == 0
                - message: "anonymousRules cannot use {clientId} or {username}: an anonymous client could choose its own topics"
                  rule: "!self.anonymousRules.exists(r, r.topics.exists(t, t.contains('{clientId}') || t.contains('{username}')))"
              alerts:
                default:
                  builtin: true
                description: Alerts that the operator evaluates from the nodes' metrics.
                properties:
                  builtin:
                    default: true
                    description: >-
                      Evaluates the built-in alerts and reports them in condition Alerting, Events
                      and status.alerts. Default true; false if Prometheus alone evaluates alerts.
                    type: boolean
                type: object
              allowEvenReplicas:
                default: false
                description: >-
                  Permits 4, 6, ... nodes. The last one adds capacity but no fault tolerance.
                  Default false.
                type: boolean
              authentication:
                default: {}
                description: Where brokers look up users that have no MqttUser. A change rolls the pods.
                properties:
                  http:
                    description: >-
                      An HTTP service that admits or refuses clients, and answers as it does to EMQX
                      5 or EMQX 4. It is asked when a client connects. While it does not answer, new
                      clients with users of it are refused with 0x88.
                    properties:
                      dialect:
                        default: Emqx5
                        description: "Emqx5 (the default): the request is JSON, and the answer is JSON with the result and the rules. Emqx4: the request is a form, as emqx_auth_http sends it; status 200 admits the client unless the body is ignore, and 4xx refuses it. Every other answer refuses the client with 0x88."
                        enum:
                        - Emqx5
                        - Emqx4
                        type: string
                      groups:
                        description: >-
                          Groups of every client that the service admits, at most 32. It gets the rules
                          of each MqttAcl that has one of them in subjects.groups. Needed with the dialect
                          Emqx4.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 32
                        type: array
                        x-kubernetes-list-type: set
                      secretName:
                        description: "Name of a Secret in this namespace with headers (one in each line, as in Authorization: Bearer abc), and ca.crt if the authority of the server's certificate is not a public one. Both may be missing. A change is used within about a minute."
                        maxLength: 253
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: authentication.http.secretName must be the name of a Secret
                          rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                      superusers:
                        default: false
                        description: "Whether clients with a true is_superuser in the answer may do everything. Default false: they have the rules in it."
                        type: boolean
                      url:
                        description: >-
                          URL to which brokers send a POST request with username, password, clientid and
                          peerhost. Passwords are readable on the way to a URL with http.
                        maxLength: 2048
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: authentication.http.url must be a URL as in https://users.example/mqtt
                          rule: self.matches('^https?://[^/?#]+')
                    required:
                    - url
                    type: object
                    x-kubernetes-validations:
                    - message: "authentication.http.dialect Emqx4 needs groups: its answers have no rules"
                      rule: self.dialect != 'Emqx4' || has(self.groups) && size(self.groups) > 0
                    - message: authentication.http.superusers needs the dialect Emqx5
                      rule: self.dialect != 'Emqx4' || !self.superusers
                  jwt:
                    description: >-
                      JSON Web Tokens of one issuer, which clients send as their passwords. A client
                      may do what the claim acl of its token allows, a list of rules as in EMQX 5, and
                      what MqttAcls allow its groups. It is disconnected when the token ends.
                    properties:
                      audience:
                        description: >-
                          Value that every token must have in its claim aud, so that tokens for other
                          services are refused.
                        maxLength: 2048
                        minLength: 1
                        type: string
                      clientIdClaim:
                        description: "Claim with the only client id that the client may use. Absent: it may choose one."
                        maxLength: 128
                        minLength: 1
                        type: string
                      groupsClaim:
                        description: "Claim with the groups of the client: a name, or a list of at most 256 names. The client gets the rules of every MqttAcl that has one of them in subjects.groups. Absent: tokens have no groups."
                        maxLength: 128
                        minLength: 1
                        type: string
                      issuer:
                        description: Claim iss that every token must have.
                        maxLength: 2048
                        minLength: 1
                        type: string
                      jwksUrl:
                        description: >-
                          URL at which the issuer publishes its keys as a JSON Web Key Set. Brokers read
                          it every 5 minutes, and when a token names an unknown key. With http, an attacker
                          on the way can issue tokens.
                        maxLength: 2048
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: authentication.jwt.jwksUrl must be a URL as in https://login.example/keys
                          rule: self.matches('^https?://[^/?#]+')
                      secretName:
                        description: >-
                          Name of a Secret in this namespace with the keys of the issuer in one or
                          several of the keys jwks.json (a JSON Web Key Set), public.pem (a public key) and
                          secret (at least 32 bytes, for HMAC). With jwksUrl these are not read, and the Secret
                          has ca.crt if the authority of that server is not a public one. A change is used
                          within about a minute.
                        maxLength: 253
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: authentication.jwt.secretName must be the name of a Secret
                          rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                      usernameClaim:
                        default: sub
                        description: >-
                          Claim with the user name; default sub. A client may send the user name too, and
                          it must be the same.
                        maxLength: 128
                        minLength: 1
                        type: string
                    required:
                    - audience
                    - issuer
                    type: object
                    x-kubernetes-validations:
                    - message: authentication.jwt needs secretName or jwksUrl
                      rule: has(self.secretName) || has(self.jwksUrl)
                  sql:
                    description: >-
                      A database with users and their rules. The defaults fit the tables of EMQX 4.
                      While it does not answer, new clients with users of it are refused with 0x88.
                    properties:
                      aclQuery:
                        default: >-
                          select allow, ipaddr, username, clientid, access, topic from mqtt_acl where
                          ipaddr = '%a' or username = '%u' or username = '$all' or clientid = '%c'
                        description: "Returns the rules of a user: the columns allow, ipaddr, username, clientid, access and topic of EMQX 4 by their position, or permission, action and topic of EMQX 5 by their names. At most 256 rows."
                        maxLength: 4096
                        minLength: 1
                        type: string
                      cacheTtl:
                        default: 1m
                        description: >-
                          How long brokers use the rows of a user before they read them again, 5s to 1h;
                          default 1m. A changed row is enforced after this time, also for connected clients.
                        maxLength: 20
                        type: string
                        x-kubernetes-validations:
                        - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                          rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                      database:
                        default: mqtt
                        description: Name of the database; default mqtt.
                        maxLength: 64
                        minLength: 1
                        type: string
                      driver:
                        default: MySQL
                        description: MySQL (the default), also for MariaDB, or PostgreSQL.
                        enum:
                        - MySQL
                        - PostgreSQL
                        type: string
                      host:
                        description: Host name or IP address of the server.
                        maxLength: 253
                        minLength: 1
                        type: string
                      passwordHash:
                        default: sha256
                        description: "How passwords are stored: plain, md5, sha, sha256 (the default) or sha512, with a salt as in salt,sha256 or sha256,salt; bcrypt; or pbkdf2,sha256,1000 with the digest and the iterations."
                        maxLength: 64
                        minLength: 1
                        type: string
                      port:
                        description: "Port of the server. Default: 3306 for MySQL, 5432 for PostgreSQL."
                        maximum: 65535.0
                        minimum: 1.0
                        type: integer
                      secretName:
                        description: >-
                          Name of a Secret in this namespace with the keys username and password, and
                          ca.crt if the authority of the server's certificate is not a public one. A change is
                          used for new connections within about a minute.
                        maxLength: 253
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: authentication.sql.secretName must be the name of a Secret
                          rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                      superusers:
                        default: false
                        description: "Whether users with a true is_superuser may do everything. Default false: they have their rules."
                        type: boolean
                      tls:
                        default: true
                        description: >-
                          Whether connections are encrypted and the server's certificate is verified.
                          Default true.
                        type: boolean
                      userQuery:
                        default: >-
                          select username, password, salt, is_superuser from mqtt_user where username =
                          '%u' limit 1
                        description: >-
                          Returns the row of a user, with the columns username, password or
                          password_hash, and salt and is_superuser if there are any. A row with another username, also
                          one that differs in case only, is not the client's. %u or ${username}, %c or
                          ${clientid}, and %a or ${peerhost} stand for the client; they are sent as parameters,
                          with or without quotes around them in the query.
                        maxLength: 4096
                        minLength: 1
                        type: string
                    required:
                    - host
                    - secretName
                    type: object
                    x-kubernetes-validations:
                    - message: "authentication.sql.userQuery must look for the user name, as in: where username = ${username}"
                      rule: self.userQuery.matches('%u|[$][{]username[}]')
                    - message: authentication.sql.cacheTtl must be between 5s and 1h
                      rule: "!self.cacheTtl.matches('^([0-9]+[hms])+$') || duration(self.cacheTtl) >= duration('5s') && duration(self.cacheTtl) <= duration('1h')"
                type: object
              bans:
                default: []
                description: >-
                  Clients that may not connect, at most 100. Those that are connected are
                  disconnected. A change does not restart pods; they take it over within about a minute.
                items:
                  description: >-
                    Clients that may not connect. Exactly one of clientId, user and address says
                    which.
                  properties:
                    address:
                      description: >-
                        An IP address such as 192.0.2.7, or a block of addresses such as 10.0.0.0/8 or
                        fd00::/8. Its connections are closed before TLS.
                      maxLength: 43
                      type: string
                      x-kubernetes-validations:
                      - message: >-
                          must be an address such as 192.0.2.7 or a block such as 10.0.0.0/8, without
                          bits beyond the prefix
                        rule: isIP(self) || isCIDR(self) && cidr(self) == cidr(self).masked()
                    clientId:
                      description: A client id, of any user.
                      maxLength: 256
                      minLength: 1
                      type: string
                    reason:
                      description: Why, for the brokers' log. The client is not told.
                      maxLength: 256
                      type: string
                    until:
                      description: "Time at which the ban ends, such as 2026-12-24T18:00:00Z. Default: when it is removed."
                      format: date-time
                      type: string
                    user:
                      description: An MQTT user name, with any client id.
                      maxLength: 256
                      minLength: 1
                      type: string
                  type: object
                  x-kubernetes-validations:
                  - message: a ban has exactly one of clientId, user and address
                    rule: "(has(self.clientId) ? 1 : 0) + (has(self.user) ? 1 : 0) + (has(self.address) ? 1 : 0) == 1"
                maxItems: 100
                type: array
              fence:
                default:
                  closeClientsAfter: 5s
                  lease: 3s
                description: >-
                  When a node that has lost contact with the majority stops serving clients. A
                  change of closeClientsAfter rolls the pods.
                properties:
                  closeClientsAfter:
                    default: 5s
                    description: >-
                      Time from the end of the lease until the node closes its client connections, 1s
                      to 10m; default 5s.
                    maxLength: 20
                    type: string
                    x-kubernetes-validations:
                    - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                      rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                  lease:
                    default: 3s
                    description: >-
                      Time that a node may serve clients after its last contact with the majority, 3s
                      to 60s; default 3s. Cannot change once the cluster is formed.
                    maxLength: 20
                    type: string
                    x-kubernetes-validations:
                    - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                      rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                type: object
                x-kubernetes-validations:
                - message: "fence.lease must be between 3s and 60s: a shorter lease would fence healthy nodes at every election"
                  rule: "!self.lease.matches('^([0-9]+[hms])+$') || duration(self.lease) >= duration('3s') && duration(self.lease) <= duration('60s')"
                - message: "fence.closeClientsAfter must be between 1s and 10m: with less, every short outage closes all clients; with more, wills and takeovers are delayed"
                  rule: "!self.closeClientsAfter.matches('^([0-9]+[hms])+$') || duration(self.closeClientsAfter) >= duration('1s') && duration(self.closeClientsAfter) <= duration('10m')"
              image:
                default:
                  pullPolicy: IfNotPresent
                description: "Image of the brokers. Default: the operator's own image. A change replaces the pods one at a time."
                properties:
                  digest:
                    description: Digest such as sha256:..., used instead of the tag. Needs repository.
                    maxLength: 128
                    type: string
                    x-kubernetes-validations:
                    - message: digest must look like sha256:<hexadecimal digits>
                      rule: self == '' || self.matches('^[a-z0-9]+:[0-9a-f]{32,}$')
                  pullPolicy:
                    default: IfNotPresent
                    description: When the kubelet pulls the image. Default IfNotPresent.
                    enum:
                    - Always
                    - IfNotPresent
                    - Never
                    type: string
                  pullSecrets:
                    description: "Names of Secrets in this namespace with the registry's credentials, at most 8. Default: the names in the chart's imagePullSecrets."
                    items:
                      maxLength: 253
                      minLength: 1
                      type: string
                    maxItems: 8
                    type: array
                  repository:
                    description: "Repository, with the registry host if it is not the default one. Absent: the operator's own image."
                    maxLength: 255
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        image.repository must look like registry.example.org/team/covey, without tag
                        and digest
                      rule: >-
                        self.matches('^([A-Za-z0-9][A-Za-z0-9.-]*(:[0-9]+)?/)?[a-z0-9]+([._-]+[a-z0-9]+)*(/[a-z0-9]+([._-]+[a-z0-9]+)*)*$')
                  tag:
                    description: "Tag. Default: the operator's version. Needs repository."
                    maxLength: 128
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: image.tag must consist of letters, digits, dots, dashes and underscores
                      rule: self.matches('^[A-Za-z0-9_][A-Za-z0-9._-]*$')
                type: object
                x-kubernetes-validations:
                - message: image.tag and image.digest need image.repository
                  rule: has(self.repository) || !has(self.tag) && !has(self.digest)
              inheritedMetadata:
                default: {}
                description: >-
                  Labels and annotations of all objects that the operator creates for the
                  cluster, except the pods, which have podTemplate.metadata. A change does not restart
                  pods.
                properties:
                  annotations:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    description: Annotations, at most 32 of 4096 characters.
                    maxProperties: 32
                    type: object
                    x-kubernetes-validations:
                    - message: the key of an annotation must look like team or example.org/team
                      rule: >-
                        self.all(key,
                        key.matches('^([a-z0-9]([a-z0-9.-]*[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$'))
                  labels:
                    additionalProperties:
                      maxLength: 63
                      type: string
                    description: Labels, at most 32. Those that the operator sets itself are refused.
                    maxProperties: 32
                    type: object
                    x-kubernetes-validations:
                    - message: the key of a label must look like team or example.org/team
                      rule: >-
                        self.all(key,
                        key.matches('^([a-z0-9]([a-z0-9.-]*[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$'))
                    - message: >-
                        covey.io/... and app.kubernetes.io/name, instance, component and managed-by are
                        labels that the operator sets
                      rule: "!self.exists(key, key.startsWith('covey.io/') || key in [\"app.kubernetes.io/name\",\"app.kubernetes.io/instance\",\"app.kubernetes.io/component\",\"app.kubernetes.io/managed-by\"])"
                type: object
              listeners:
                default:
                - name: mqtt
                  port: 1883
                  protocol: mqtt
                description: >-
                  Ports for MQTT clients, 1 to 8, with unique names and numbers. A change rolls
                  the pods, except of `from`.
                items:
                  description: A port that MQTT clients connect to.
                  properties:
                    authentication:
                      description: "Credentials that this port accepts: Password, Scram, X509 and ServiceAccount for MqttUsers; Jwt, Sql and Http for the sources in spec.authentication, which are asked in this order; Anonymous. Default: all that the cluster has."
                      items:
                        description: A way in which a client proves who it is.
                        enum:
                        - Password
                        - Scram
                        - X509
                        - ServiceAccount
                        - Jwt
                        - Sql
                        - Http
                        - Anonymous
                        type: string
                      maxItems: 8
                      minItems: 1
                      type: array
                      x-kubernetes-list-type: set
                    from:
                      description: "Sources that may connect to this port, 1 to 16, with the fields of a NetworkPolicyPeer: podSelector, namespaceSelector, ipBlock. Absent: anyone. Enforced by the NetworkPolicy of spec.networkPolicy. A change does not restart pods."
                      items:
                        properties:
                          ipBlock:
                            properties:
                              cidr:
                                maxLength: 43
                                type: string
                                x-kubernetes-validations:
                                - message: >-
                                    must be a block of addresses such as 10.0.0.0/8 or fd00::/8, without bits
                                    beyond the prefix
                                  rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                              except:
                                items:
                                  maxLength: 43
                                  type: string
                                  x-kubernetes-validations:
                                  - message: >-
                                      must be a block of addresses such as 10.0.0.0/8 or fd00::/8, without bits
                                      beyond the prefix
                                    rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                                maxItems: 16
                                type: array
                            required:
                            - cidr
                            type: object
                            x-kubernetes-validations:
                            - message: except must be smaller blocks within cidr
                              rule: "!has(self.except) || !isCIDR(self.cidr) || self.except.all(e, !isCIDR(e) || cidr(self.cidr).containsCIDR(e) && cidr(e).prefixLength() > cidr(self.cidr).prefixLength())"
                          namespaceSelector:
                            properties:
                              matchExpressions:
                                items:
                                  properties:
                                    key:
                                      maxLength: 317
                                      minLength: 1
                                      type: string
                                    operator:
                                      enum:
                                      - In
                                      - NotIn
                                      - Exists
                                      - DoesNotExist
                                      type: string
                                    values:
                                      items:
                                        maxLength: 63
                                        type: string
                                      maxItems: 16
                                      type: array
                                  required:
                                  - key
                                  - operator
                                  type: object
                                  x-kubernetes-validations:
                                  - message: operators In and NotIn need values, Exists and DoesNotExist have none
                                    rule: >-
                                      (self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) >
                                      0)
                                maxItems: 16
                                type: array
                              matchLabels:
                                additionalProperties:
                                  maxLength: 63
                                  type: string
                                maxProperties: 16
                                type: object
                            type: object
                          podSelector:
                            properties:
                              matchExpressions:
                                items:
                                  properties:
                                    key:
                                      maxLength: 317
                                      minLength: 1
                                      type: string
                                    operator:
                                      enum:
                                      - In
                                      - NotIn
                                      - Exists
                                      - DoesNotExist
                                      type: string
                                    values:
                                      items:
                                        maxLength: 63
                                        type: string
                                      maxItems: 16
                                      type: array
                                  required:
                                  - key
                                  - operator
                                  type: object
                                  x-kubernetes-validations:
                                  - message: operators In and NotIn need values, Exists and DoesNotExist have none
                                    rule: >-
                                      (self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) >
                                      0)
                                maxItems: 16
                                type: array
                              matchLabels:
                                additionalProperties:
                                  maxLength: 63
                                  type: string
                                maxProperties: 16
                                type: object
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: a source has podSelector, namespaceSelector, both, or ipBlock
                          rule: has(self.podSelector) || has(self.namespaceSelector) || has(self.ipBlock)
                        - message: a source with ipBlock has no selector
                          rule: "!has(self.ipBlock) || !has(self.podSelector) && !has(self.namespaceSelector)"
                      maxItems: 16
                      minItems: 1
                      type: array
                    maxConnectionsPerNode:
                      description: >-
                        Client connections that one node accepts on this port, 1 to 1000000. They count
                        towards mqtt.maxConnectionsPerNode too, which is the default.
                      maximum: 1000000.0
                      minimum: 1.0
                      type: integer
                    maxPacketSize:
                      description: >-
                        Largest MQTT packet that a client may send to this port, from 1Ki to
                        mqtt.maxPacketSize, which is the default.
                      maxLength: 20
                      minimum: 0.0
                      pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                      x-kubernetes-int-or-string: true
                    name:
                      description: "Unique name of the port: at most 15 lower case letters, digits and single dashes."
                      maxLength: 15
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: "a listener's name is a port name: lower case letters, digits and single dashes, a letter first"
                        rule: self.matches('^[a-z]([a-z0-9-]*[a-z0-9])?$') && !self.contains('--')
                      - message: peer, admin and http are names of the broker's own ports
                        rule: "!(self in ['peer', 'admin', 'http'])"
                    port:
                      description: Unique TCP port of the pods and of the Service, 1024 to 65535.
                      maximum: 65535.0
                      minimum: 1024.0
                      type: integer
                      x-kubernetes-validations:
                      - message: 7883, 7884 and 9464 are the broker's own ports
                        rule: "!(self in [7883, 7884, 9464])"
                    protocol:
                      default: mqtt
                      description: "Transport of MQTT 5.0 and 3.1.1: mqtt (TCP, the default), mqtts (TLS), ws (WebSocket) or wss (WebSocket over TLS)."
                      enum:
                      - mqtt
                      - mqtts
                      - ws
                      - wss
                      type: string
                    proxyProtocol:
                      description: Load balancers that tell the address of the client with the PROXY protocol.
                      properties:
                        trusted:
                          description: >-
                            Blocks of addresses of the load balancers, 1 to 16. Connections from there must
                            begin with a PROXY header of version 1 or 2, and others must not.
                          items:
                            maxLength: 43
                            type: string
                            x-kubernetes-validations:
                            - message: >-
                                must be a block of addresses such as 10.0.0.0/8 or fd00::/8, without bits
                                beyond the prefix
                              rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                          maxItems: 16
                          type: array
                      required:
                      - trusted
                      type: object
                      x-kubernetes-validations:
                      - message: proxyProtocol.trusted must name at least one block of addresses
                        rule: size(self.trusted) > 0
                    rates:
                      description: Rates of the clients of this port. Each that is set replaces that of mqtt.rates.
                      properties:
                        bytesPerAddress:
                          description: "Bytes per second that all clients of one IPv4 address or one IPv6 network (/64) may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number."
                          maxLength: 20
                          minimum: 0.0
                          pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                          x-kubernetes-int-or-string: true
                        bytesPerClient:
                          description: "Bytes per second that one client may send, at least 1Ki. A faster client is read more slowly and loses nothing. Default: any number."
                          maxLength: 20
                          minimum: 0.0
                          pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                          x-kubernetes-int-or-string: true
                        bytesPerListener:
                          description: "Bytes per second that all clients of one listener may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number."
                          maxLength: 20
                          minimum: 0.0
                          pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                          x-kubernetes-int-or-string: true
                        bytesPerUser:
                          description: "Bytes per second that all clients of one user may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number."
                          maxLength: 20
                          minimum: 0.0
                          pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                          x-kubernetes-int-or-string: true
                        connectionsPerAddress:
                          description: "New connections per second of one IPv4 address or one IPv6 network (/64), 1 to 100000. Each broker counts for itself, and closes further ones before TLS and CONNECT. Default: any number, because a gateway or a load balancer without the PROXY protocol has one address for all its clients."
                          maximum: 100000.0
                          minimum: 1.0
                          type: integer
                        connectionsPerListener:
                          description: "New connections per second of one listener of one broker, 1 to 100000. Further ones are closed before TLS and CONNECT. Strangers can use it up, so set connectionsPerAddress too. Default: any number."
                          maximum: 100000.0
                          minimum: 1.0
                          type: integer
                        connectionsPerUser:
                          description: "Logins per second of one user at one broker, 1 to 100000. Further ones are refused with 0x9F. It holds for users of every source, and not for anonymous clients. Default: any number."
                          maximum: 100000.0
                          minimum: 1.0
                          type: integer
                        publishesPerAddress:
                          description: "Messages per second that all clients of one IPv4 address or one IPv6 network (/64) may publish to one broker, 1 to 1000000. Faster clients are read more slowly and lose nothing. Default: any number."
                          maximum: 1000000.0
                          minimum: 1.0
                          type: integer
                        publishesPerClient:
                          description: "Messages per second that one client may publish, 1 to 1000000. A faster client is read more slowly and loses nothing. Default: any number."
                          maximum: 1000000.0
                          minimum: 1.0
                          type: integer
                        publishesPerListener:
                          description: "Messages per second that all clients of one listener may publish to one broker, 1 to 1000000. Faster clients are read more slowly and lose nothing. Default: any number."
                          maximum: 1000000.0
                          minimum: 1.0
                          type: integer
                        publishesPerUser:
                          description: "Messages per second that all clients of one user may publish to one broker, 1 to 1000000. It holds for users of every source, beside the quotas of an MqttUser, and not for anonymous clients. Faster clients are read more slowly and lose nothing. Default: any number."
                          maximum: 1000000.0
                          minimum: 1.0
                          type: integer
                      type: object
                    tls:
                      description: Certificates, for the protocols mqtts and wss.
                      properties:
                        additionalSecretNames:
                          description: >-
                            Names of up to 7 more Secrets of type kubernetes.io/tls, for other host names.
                            A client gets the first certificate that is valid for the name that it asks for
                            (SNI), and otherwise that of secretName.
                          items:
                            maxLength: 253
                            minLength: 1
                            type: string
                          maxItems: 7
                          type: array
                          x-kubernetes-validations:
                          - message: tls.additionalSecretNames must be names of Secrets
                            rule: self.all(name, name.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'))
                        clientAuth:
                          default: None
                          description: "Whether clients present a certificate: None (the default), Optional (a wrong one is refused) or Required. A client whose certificate names an MqttUser with authentication.x509 needs no password."
                          enum:
                          - None
                          - Optional
                          - Required
                          type: string
                        clientCaSecretName:
                          description: >-
                            Name of a Secret with the authorities of clients in the key ca.crt and, if some
                            certificates are revoked, their revocation lists in the key ca.crl.
                          maxLength: 253
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: tls.clientCaSecretName must be the name of a Secret
                            rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                        secretName:
                          description: >-
                            Name of a Secret of type kubernetes.io/tls in this namespace, for example one
                            of cert-manager. A new certificate is used within about a minute, and no client is
                            disconnected.
                          maxLength: 253
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: tls.secretName must be the name of a Secret
                            rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                      required:
                      - secretName
                      type: object
                      x-kubernetes-validations:
                      - message: >-
                          tls.clientCaSecretName is needed for clientAuth Optional and Required, and only
                          for them
                        rule: (self.clientAuth == 'None') != has(self.clientCaSecretName)
                    webSocket:
                      description: Which requests are accepted, for the protocols ws and wss.
                      properties:
                        origins:
                          description: "Origins of the pages that may connect, such as https://shop.example.org; at most 16. Default: any, and clients that are no browsers. With a list, only these pages."
                          items:
                            maxLength: 253
                            minLength: 1
                            type: string
                          maxItems: 16
                          type: array
                        path:
                          default: /mqtt
                          description: Path of the URL that clients use; default /mqtt.
                          maxLength: 253
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: webSocket.path must look like /mqtt
                            rule: self.matches('^/[A-Za-z0-9._~/-]*$')
                      type: object
                  required:
                  - name
                  - port
                  type: object
                  x-kubernetes-validations:
                  - message: listeners[].tls is needed for the protocols mqtts and wss, and only for them
                    rule: (self.protocol in ['mqtts', 'wss']) == has(self.tls)
                  - message: listeners[].webSocket needs the protocol ws or wss
                    rule: self.protocol in ['ws', 'wss'] || !has(self.webSocket)
                maxItems: 8
                minItems: 1
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
                x-kubernetes-validations:
                - message: every listener needs a unique port
                  rule: self.all(a, self.exists_one(b, b.port == a.port))
              logging:
                default:
                  format: Text
                  level: Info
                description: >-
                  What the brokers log. A change does not restart pods; they take it over within
                  about a minute.
                properties:
                  format:
                    default: Text
                    description: "Text, the default, or Json: one object per line."
                    enum:
                    - Text
                    - Json
                    type: string
                  level:
                    default: Info
                    description: "Lowest level that is logged: Error, Warn, Info, Debug or Trace. Default Info."
                    enum:
                    - Error
                    - Warn
                    - Info
                    - Debug
                    - Trace
                    type: string
                type: object
              mqtt:
                default:
                  maxConnectionsPerNode: 20000
                  maxPacketSize: 256Ki
                  maxRetainedBytes: 256Mi
                  rates: {}
                  receiveMaximum: 64
                  subscriptionIdentifiers: true
                  topicAliasMaximum: 32
                description: Limits of MQTT connections and messages. A change rolls the pods.
                properties:
                  flapping:
                    description: "Bans clients that connect again and again; {} takes the defaults. Absent: no such bans."
                    properties:
                      ban:
                        default: 5m
                        description: How long that broker refuses the client, 1s to 1h; default 5m.
                        maxLength: 20
                        type: string
                        x-kubernetes-validations:
                        - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                          rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                      connectsPerMinute:
                        default: 15
                        description: >-
                          Connections that one client id of a user may open to one broker in a minute, 1
                          to 10000; default 15. The next attempt begins the ban.
                        maximum: 10000.0
                        minimum: 1.0
                        type: integer
                    type: object
                    x-kubernetes-validations:
                    - message: mqtt.flapping.ban must be between 1s and 1h
                      rule: "!self.ban.matches('^([0-9]+[hms])+$') || duration(self.ban) >= duration('1s') && duration(self.ban) <= duration('1h')"
                  maxConnectionsPerNode:
                    default: 20000
                    description: >-
                      Client connections that one node accepts, 1 to 1000000; default 20000. Further
                      ones are refused with 0x97.
                    maximum: 1000000.0
                    minimum: 1.0
                    type: integer
                  maxInflight:
                    description: "QoS 1 and 2 messages that a broker sends to one client before it waits for an acknowledgement, 1 to 128. A lower Receive Maximum of an MQTT 5 client takes precedence. Default: up to 128 for its session, and further ones for its shared subscriptions."
                    maximum: 128.0
                    minimum: 1.0
                    type: integer
                  maxKeepAlive:
                    description: "Longest keep alive of MQTT 5 clients, 10s to 18h; the broker tells it to those that want a longer one or none. Default: clients decide."
                    maxLength: 20
                    type: string
                    x-kubernetes-validations:
                    - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                      rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                  maxPacketSize:
                    default: 256Ki
                    description: >-
                      Largest MQTT packet in bytes, 1Ki to 16Mi; default 256Ki. A larger one is
                      refused with 0x95.
                    maxLength: 20
                    minimum: 0.0
                    pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                    x-kubernetes-int-or-string: true
                  maxRetainedBytes:
                    default: 256Mi
                    description: >-
                      Bytes of retained messages in the cluster; default 256Mi, at most half of
                      resources.limits.memory. Every node holds all in memory. Further ones are refused with
                      0x97.
                    maxLength: 20
                    minimum: 0.0
                    pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                    x-kubernetes-int-or-string: true
                  rates:
                    default: {}
                    description: "How fast clients may connect and publish. Long or frequent SUBSCRIBEs and other packets count too, as one message for each 32 bytes. A short SUBSCRIBE, the pings of a keep alive and awaited acknowledgements are free. Default: as fast as they can."
                    properties:
                      bytesPerAddress:
                        description: "Bytes per second that all clients of one IPv4 address or one IPv6 network (/64) may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number."
                        maxLength: 20
                        minimum: 0.0
                        pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                        x-kubernetes-int-or-string: true
                      bytesPerClient:
                        description: "Bytes per second that one client may send, at least 1Ki. A faster client is read more slowly and loses nothing. Default: any number."
                        maxLength: 20
                        minimum: 0.0
                        pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                        x-kubernetes-int-or-string: true
                      bytesPerListener:
                        description: "Bytes per second that all clients of one listener may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number."
                        maxLength: 20
                        minimum: 0.0
                        pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                        x-kubernetes-int-or-string: true
                      bytesPerUser:
                        description: "Bytes per second that all clients of one user may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number."
                        maxLength: 20
                        minimum: 0.0
                        pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                        x-kubernetes-int-or-string: true
                      connectionsPerAddress:
                        description: "New connections per second of one IPv4 address or one IPv6 network (/64), 1 to 100000. Each broker counts for itself, and closes further ones before TLS and CONNECT. Default: any number, because a gateway or a load balancer without the PROXY protocol has one address for all its clients."
                        maximum: 100000.0
                        minimum: 1.0
                        type: integer
                      connectionsPerListener:
                        description: "New connections per second of one listener of one broker, 1 to 100000. Further ones are closed before TLS and CONNECT. Strangers can use it up, so set connectionsPerAddress too. Default: any number."
                        maximum: 100000.0
                        minimum: 1.0
                        type: integer
                      connectionsPerUser:
                        description: "Logins per second of one user at one broker, 1 to 100000. Further ones are refused with 0x9F. It holds for users of every source, and not for anonymous clients. Default: any number."
                        maximum: 100000.0
                        minimum: 1.0
                        type: integer
                      publishesPerAddress:
                        description: "Messages per second that all clients of one IPv4 address or one IPv6 network (/64) may publish to one broker, 1 to 1000000. Faster clients are read more slowly and lose nothing. Default: any number."
                        maximum: 1000000.0
                        minimum: 1.0
                        type: integer
                      publishesPerClient:
                        description: "Messages per second that one client may publish, 1 to 1000000. A faster client is read more slowly and loses nothing. Default: any number."
                        maximum: 1000000.0
                        minimum: 1.0
                        type: integer
                      publishesPerListener:
                        description: "Messages per second that all clients of one listener may publish to one broker, 1 to 1000000. Faster clients are read more slowly and lose nothing. Default: any number."
                        maximum: 1000000.0
                        minimum: 1.0
                        type: integer
                      publishesPerUser:
                        description: "Messages per second that all clients of one user may publish to one broker, 1 to 1000000. It holds for users of every source, beside the quotas of an MqttUser, and not for anonymous clients. Faster clients are read more slowly and lose nothing. Default: any number."
                        maximum: 1000000.0
                        minimum: 1.0
                        type: integer
                    type: object
                    x-kubernetes-validations:
                    - message: rates.bytesPerClient must be at least 1Ki
                      rule: "!has(self.bytesPerClient) || string(self.bytesPerClient).matches('[eE]') || !isQuantity(string(self.bytesPerClient)) || quantity(string(self.bytesPerClient)).compareTo(quantity('1Ki')) >= 0"
                    - message: rates.bytesPerUser must be at least 1Ki
                      rule: "!has(self.bytesPerUser) || string(self.bytesPerUser).matches('[eE]') || !isQuantity(string(self.bytesPerUser)) || quantity(string(self.bytesPerUser)).compareTo(quantity('1Ki')) >= 0"
                    - message: rates.bytesPerAddress must be at least 1Ki
                      rule: "!has(self.bytesPerAddress) || string(self.bytesPerAddress).matches('[eE]') || !isQuantity(string(self.bytesPerAddress)) || quantity(string(self.bytesPerAddress)).compareTo(quantity('1Ki')) >= 0"
                    - message: rates.bytesPerListener must be at least 1Ki
                      rule: "!has(self.bytesPerListener) || string(self.bytesPerListener).matches('[eE]') || !isQuantity(string(self.bytesPerListener)) || quantity(string(self.bytesPerListener)).compareTo(quantity('1Ki')) >= 0"
                  receiveMaximum:
                    default: 64
                    description: >-
                      QoS 1 and 2 publishes that a client may have unacknowledged (Receive Maximum),
                      1 to 65535; default 64.
                    maximum: 65535.0
                    minimum: 1.0
                    type: integer
                  responseInformation:
                    description: "Topic prefix for responses that MQTT 5 clients get in CONNACK if they ask for Response Information, such as replies/{clientId}. {username} and {clientId} stand for one level. It allows nothing: users need a rule for it. Default: none."
                    maxLength: 256
                    minLength: 1
                    type: string
                  retainedRatePerUser:
                    description: "Retained messages per second that one broker reads for the subscriptions of one user, 1 to 1000000. Each filter of a SUBSCRIBE counts as at least one, and each KiB as one more. Anonymous clients are one user. Further retained messages arrive later. Default: any number."
                    maximum: 1000000.0
                    minimum: 1.0
                    type: integer
                  subscriptionIdentifiers:
                    default: true
                    description: >-
                      Whether MQTT 5 clients may use subscription identifiers; default true. With
                      false, CONNACK says so, and a client that uses one is disconnected with 0xA1. Set
                      false for clients that fail on a message with several identifiers, such as Node-RED.
                    type: boolean
                  topicAliasMaximum:
                    default: 32
                    description: Topic aliases that a client may use, 0 to 65535; default 32; 0 disables them.
                    maximum: 65535.0
                    minimum: 0.0
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: mqtt.maxPacketSize must be between 1Ki and 16Mi
                  rule: "!has(self.maxPacketSize) || string(self.maxPacketSize).matches('[eE]') || !isQuantity(string(self.maxPacketSize)) || quantity(string(self.maxPacketSize)).compareTo(quantity('1Ki')) >= 0"
                - message: mqtt.maxPacketSize must be between 1Ki and 16Mi
                  rule: "!has(self.maxPacketSize) || string(self.maxPacketSize).matches('[eE]') || !isQuantity(string(self.maxPacketSize)) || quantity(string(self.maxPacketSize)).compareTo(quantity('16Mi')) <= 0"
                - message: mqtt.maxKeepAlive must be between 10s and 18h
                  rule: "!has(self.maxKeepAlive) || !self.maxKeepAlive.matches('^([0-9]+[hms])+$') || duration(self.maxKeepAlive) >= duration('10s') && duration(self.maxKeepAlive) <= duration('18h')"
              networkPolicy:
                default:
                  enabled: true
                description: From where the ports of the pods can be reached. A change does not restart pods.
                properties:
                  enabled:
                    default: true
                    description: >-
                      Creates a NetworkPolicy for the pods. It admits listeners[].from to the
                      listeners, this cluster's brokers to 7883, the operator to 7884, and monitoringFrom to
                      9464. Egress is not restricted. Default true. It needs a network plugin that
                      enforces NetworkPolicies.
                    type: boolean
                  monitoringFrom:
                    description: "Sources that may read the metrics on 9464, 1 to 16, with the fields of a NetworkPolicyPeer; the operator may always. Absent: anyone."
                    items:
                      properties:
                        ipBlock:
                          properties:
                            cidr:
                              maxLength: 43
                              type: string
                              x-kubernetes-validations:
                              - message: >-
                                  must be a block of addresses such as 10.0.0.0/8 or fd00::/8, without bits
                                  beyond the prefix
                                rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                            except:
                              items:
                                maxLength: 43
                                type: string
                                x-kubernetes-validations:
                                - message: >-
                                    must be a block of addresses such as 10.0.0.0/8 or fd00::/8, without bits
                                    beyond the prefix
                                  rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                              maxItems: 16
                              type: array
                          required:
                          - cidr
                          type: object
                          x-kubernetes-validations:
                          - message: except must be smaller blocks within cidr
                            rule: "!has(self.except) || !isCIDR(self.cidr) || self.except.all(e, !isCIDR(e) || cidr(self.cidr).containsCIDR(e) && cidr(e).prefixLength() > cidr(self.cidr).prefixLength())"
                        namespaceSelector:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    maxLength: 317
                                    minLength: 1
                                    type: string
                                  operator:
                                    enum:
                                    - In
                                    - NotIn
                                    - Exists
                                    - DoesNotExist
                                    type: string
                                  values:
                                    items:
                                      maxLength: 63
                                      type: string
                                    maxItems: 16
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                                x-kubernetes-validations:
                                - message: operators In and NotIn need values, Exists and DoesNotExist have none
                                  rule: >-
                                    (self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) >
                                    0)
                              maxItems: 16
                              type: array
                            matchLabels:
                              additionalProperties:
                                maxLength: 63
                                type: string
                              maxProperties: 16
                              type: object
                          type: object
                        podSelector:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    maxLength: 317
                                    minLength: 1
                                    type: string
                                  operator:
                                    enum:
                                    - In
                                    - NotIn
                                    - Exists
                                    - DoesNotExist
                                    type: string
                                  values:
                                    items:
                                      maxLength: 63
                                      type: string
                                    maxItems: 16
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                                x-kubernetes-validations:
                                - message: operators In and NotIn need values, Exists and DoesNotExist have none
                                  rule: >-
                                    (self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) >
                                    0)
                              maxItems: 16
                              type: array
                            matchLabels:
                              additionalProperties:
                                maxLength: 63
                                type: string
                              maxProperties: 16
                              type: object
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: a source has podSelector, namespaceSelector, both, or ipBlock
                        rule: has(self.podSelector) || has(self.namespaceSelector) || has(self.ipBlock)
                      - message: a source with ipBlock has no selector
                        rule: "!has(self.ipBlock) || !has(self.podSelector) && !has(self.namespaceSelector)"
                    maxItems: 16
                    minItems: 1
                    type: array
                type: object
              paused:
                default: false
                description: >-
                  Stops formation, rollouts and changes of child objects. Brokers, access
                  changes, disruption budget, alerts and status go on. Default false.
                type: boolean
              placement:
                default:
                  spread: Preferred
                  topologyKey: kubernetes.io/hostname
                description: Where the pods are scheduled. A change rolls the pods.
                properties:
                  affinity:
                    description: "Affinity of the pods, with the fields of spec.affinity of a Pod: nodeAffinity, podAffinity, podAntiAffinity."
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  nodeSelector:
                    additionalProperties:
                      maxLength: 63
                      type: string
                    description: Labels that a machine must have, at most 32.
                    maxProperties: 32
                    type: object
                  priorityClassName:
                    description: "PriorityClass of the pods. Default: the default class of the Kubernetes cluster."
                    maxLength: 253
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: "placement.priorityClassName must be the name of a PriorityClass: lower case letters, digits, dashes and dots"
                      rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                  spread:
                    default: Preferred
                    description: "How strictly the pods are spread over the values of topologyKey. Preferred, the default: as far as possible. Required: three or more brokers use at least three values, whose numbers of brokers differ by at most one; a pod without such a place stays Pending."
                    enum:
                    - Preferred
                    - Required
                    type: string
                  tolerations:
                    description: Taints that the pods tolerate, at most 32.
                    items:
                      description: A taint that the pods tolerate.
                      properties:
                        effect:
                          description: "Effect of the taint. Absent: every effect."
                          enum:
                          - NoSchedule
                          - PreferNoSchedule
                          - NoExecute
                          - null
                          type: string
                        key:
                          description: "Key of the taint. Absent: every taint, with operator Exists."
                          maxLength: 317
                          minLength: 1
                          type: string
                        operator:
                          default: Equal
                          description: Equal, the default, compares the value; Exists tolerates every value.
                          enum:
                          - Equal
                          - Exists
                          type: string
                        tolerationSeconds:
                          description: "Seconds that a pod stays on a machine with this taint. Absent: without a limit. Needs effect NoExecute."
                          format: int64
                          type: integer
                        value:
                          description: Value of the taint.
                          maxLength: 63
                          type: string
                      type: object
                      x-kubernetes-validations:
                      - message: a toleration without a key needs operator Exists
                        rule: has(self.key) || self.operator == 'Exists'
                      - message: a toleration with operator Exists has no value
                        rule: "!has(self.value) || self.operator == 'Equal'"
                      - message: tolerationSeconds needs effect NoExecute
                        rule: "!has(self.tolerationSeconds) || has(self.effect) && self.effect == 'NoExecute'"
                    maxItems: 32
                    type: array
                  topologyKey:
                    default: kubernetes.io/hostname
                    description: >-
                      Label of machines whose values the pods are spread over; default
                      kubernetes.io/hostname. Over machines and over zones they are spread as far as possible in any
                      case.
                    maxLength: 317
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        placement.topologyKey must be the key of a label, such as
                        topology.kubernetes.io/zone
                      rule: >-
                        self.matches('^([a-z0-9]([a-z0-9.-]*[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$')
                type: object
              podTemplate:
                default:
                  metadata: {}
                  spec: {}
                description: "Additions to the pods: sidecars, volumes, environment, labels. The result must fulfil the Pod Security Standard restricted. A change rolls the pods."
                properties:
                  metadata:
                    default: {}
                    description: Labels and annotations of the pods.
                    properties:
                      annotations:
                        additionalProperties:
                          maxLength: 4096
                          type: string
                        description: Annotations, at most 32 of 4096 characters.
                        maxProperties: 32
                        type: object
                        x-kubernetes-validations:
                        - message: the key of an annotation must look like team or example.org/team
                          rule: >-
                            self.all(key,
                            key.matches('^([a-z0-9]([a-z0-9.-]*[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$'))
                      labels:
                        additionalProperties:
                          maxLength: 63
                          type: string
                        description: Labels, at most 32. Those that the operator sets itself are refused.
                        maxProperties: 32
                        type: object
                        x-kubernetes-validations:
                        - message: the key of a label must look like team or example.org/team
                          rule: >-
                            self.all(key,
                            key.matches('^([a-z0-9]([a-z0-9.-]*[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$'))
                        - message: >-
                            covey.io/... and app.kubernetes.io/name, instance, component and managed-by are
                            labels that the operator sets
                          rule: "!self.exists(key, key.startsWith('covey.io/') || key in [\"app.kubernetes.io/name\",\"app.kubernetes.io/instance\",\"app.kubernetes.io/component\",\"app.kubernetes.io/managed-by\"])"
                    type: object
                  spec:
                    default: {}
                    description: "Part of the spec of a Pod: containers, initContainers, volumes, securityContext, dnsConfig, dnsPolicy, hostAliases, hostUsers, runtimeClassName, schedulerName. Lists are merged by name. The container broker can get env, envFrom, volumeMounts and securityContext."
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
              proxy:
                description: "HAProxy between clients and brokers, with defaults for all fields: `proxy: {}`. The Service leads to it. Absent: clients connect to the brokers. Adding or removing it rolls the pods."
                properties:
                  image:
                    description: "Image of HAProxy 2.6 or later with tag or digest, such as registry.example.org/haproxy:3.2. Default: the chart's proxyImage."
                    maxLength: 512
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: proxy.image must look like registry.example.org/haproxy:3.2, with tag or digest
                      rule: >-
                        self.matches('^([A-Za-z0-9][A-Za-z0-9.-]*(:[0-9]+)?/)?[a-z0-9]+([._-]+[a-z0-9]+)*(/[a-z0-9]+([._-]+[a-z0-9]+)*)*(:[A-Za-z0-9_][A-Za-z0-9._-]*(@[a-z0-9]+:[0-9a-f]{32,})?|@[a-z0-9]+:[0-9a-f]{32,})$')
                  kind:
                    default: Deployment
                    description: >-
                      Deployment (the default), or DaemonSet for a pod on each machine that
                      spec.placement permits. A change replaces all pods of HAProxy at once.
                    enum:
                    - Deployment
                    - DaemonSet
                    type: string
                  replicas:
                    default: 2
                    description: Number of pods of a Deployment, 1 to 32; default 2.
                    maximum: 32.0
                    minimum: 1.0
                    type: integer
                  resources:
                    default:
                      limits:
                        memory: 1Gi
                      requests:
                        cpu: 100m
                        memory: 256Mi
                    description: >-
                      CPU and memory of each pod. Each 32Ki of the memory limit permit one
                      connection, each 96Ki with terminateTls.
                    properties:
                      limits:
                        default:
                          memory: 1Gi
                        description: Amounts that the container may not exceed. Default memory 1Gi, no limit on cpu.
                        properties:
                          cpu:
                            description: "CPU cores, such as 500m or 2. Default: no limit."
                            maxLength: 20
                            minimum: 0.0
                            pattern: ^[0-9]+([.][0-9]+)?m?$
                            x-kubernetes-int-or-string: true
                          memory:
                            default: 1Gi
                            description: Bytes, such as 512Mi. Default 1Gi.
                            maxLength: 20
                            minimum: 0.0
                            pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                            x-kubernetes-int-or-string: true
                        type: object
                      requests:
                        default:
                          cpu: 100m
                          memory: 256Mi
                        description: Amounts that the scheduler reserves. Default cpu 100m and memory 256Mi.
                        properties:
                          cpu:
                            description: CPU cores, such as 500m or 2.
                            maxLength: 20
                            minimum: 0.0
                            pattern: ^[0-9]+([.][0-9]+)?m?$
                            x-kubernetes-int-or-string: true
                          memory:
                            description: Bytes, such as 512Mi.
                            maxLength: 20
                            minimum: 0.0
                            pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                            x-kubernetes-int-or-string: true
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        resources.requests.memory must not exceed resources.limits.memory, which is 1Gi
                        unless you set it
                      rule: "!has(self.requests.memory) || string(self.requests.memory).matches('[eE]') || !isQuantity(string(self.requests.memory)) || !has(self.limits.memory) || string(self.limits.memory).matches('[eE]') || !isQuantity(string(self.limits.memory)) || quantity(string(self.requests.memory)).compareTo(quantity(string(self.limits.memory))) <= 0"
                    - message: resources.requests.cpu must not exceed resources.limits.cpu
                      rule: "!has(self.requests.cpu) || string(self.requests.cpu).matches('[eE]') || !isQuantity(string(self.requests.cpu)) || !has(self.limits.cpu) || string(self.limits.cpu).matches('[eE]') || !isQuantity(string(self.limits.cpu)) || quantity(string(self.requests.cpu)).compareTo(quantity(string(self.limits.cpu))) <= 0"
                    - message: resources.limits.memory must be at least 128Mi
                      rule: "!has(self.limits.memory) || string(self.limits.memory).matches('[eE]') || !isQuantity(string(self.limits.memory)) || quantity(string(self.limits.memory)).compareTo(quantity('128Mi')) >= 0"
                    - message: resources.requests.memory must be at least 1Mi
                      rule: "!has(self.requests.memory) || string(self.requests.memory).matches('[eE]') || !isQuantity(string(self.requests.memory)) || quantity(string(self.requests.memory)).compareTo(quantity('1Mi')) >= 0"
                    - message: resources.limits.cpu must be more than 0
                      rule: "!has(self.limits.cpu) || string(self.limits.cpu).matches('[eE]') || !isQuantity(string(self.limits.cpu)) || quantity(string(self.limits.cpu)).compareTo(quantity('0')) > 0"
                    - message: resources.requests.cpu must be more than 0
                      rule: "!has(self.requests.cpu) || string(self.requests.cpu).matches('[eE]') || !isQuantity(string(self.requests.cpu)) || quantity(string(self.requests.cpu)).compareTo(quantity('0')) > 0"
                  stickyByClientId:
                    description: "Names of listeners on which a client id always gets the same broker while that is ready. Their protocol is mqtt, or mqtts with terminateTls. Default: the broker with the fewest connections. A change disconnects nobody."
                    items:
                      maxLength: 15
                      minLength: 1
                      type: string
                    maxItems: 8
                    type: array
                    x-kubernetes-list-type: set
                  terminateTls:
                    description: "Names of listeners whose TLS ends at HAProxy. From there to the brokers their traffic is not encrypted. They cannot have tls.clientAuth. Default: TLS passes through. A change rolls the pods."
                    items:
                      maxLength: 15
                      minLength: 1
                      type: string
                    maxItems: 8
                    type: array
                    x-kubernetes-list-type: set
                type: object
              replicas:
                default: 3
                description: >-
                  Number of nodes, 1 to 99; default 3. An even number gives one node more, unless
                  allowEvenReplicas is true; 2 always gives 3. A cluster that has had 3 nodes
                  keeps at least 3. Condition ScalingLimited says so. When the cluster shrinks, the
                  nodes with the highest ordinals leave one at a time, after their sessions have moved.
                maximum: 99.0
                minimum: 1.0
                type: integer
              resources:
                default:
                  limits:
                    memory: 1Gi
                  requests:
                    cpu: 100m
                    memory: 256Mi
                description: CPU and memory of each broker container. A change rolls the pods.
                properties:
                  limits:
                    default:
                      memory: 1Gi
                    description: Amounts that the container may not exceed. Default memory 1Gi, no limit on cpu.
                    properties:
                      cpu:
                        description: "CPU cores, such as 500m or 2. Default: no limit."
                        maxLength: 20
                        minimum: 0.0
                        pattern: ^[0-9]+([.][0-9]+)?m?$
                        x-kubernetes-int-or-string: true
                      memory:
                        default: 1Gi
                        description: Bytes, such as 512Mi. Default 1Gi.
                        maxLength: 20
                        minimum: 0.0
                        pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                        x-kubernetes-int-or-string: true
                    type: object
                  requests:
                    default:
                      cpu: 100m
                      memory: 256Mi
                    description: Amounts that the scheduler reserves. Default cpu 100m and memory 256Mi.
                    properties:
                      cpu:
                        description: CPU cores, such as 500m or 2.
                        maxLength: 20
                        minimum: 0.0
                        pattern: ^[0-9]+([.][0-9]+)?m?$
                        x-kubernetes-int-or-string: true
                      memory:
                        description: Bytes, such as 512Mi.
                        maxLength: 20
                        minimum: 0.0
                        pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                        x-kubernetes-int-or-string: true
                    type: object
                type: object
                x-kubernetes-validations:
                - message: >-
                    resources.requests.memory must not exceed resources.limits.memory, which is 1Gi
                    unless you set it
                  rule: "!has(self.requests.memory) || string(self.requests.memory).matches('[eE]') || !isQuantity(string(self.requests.memory)) || !has(self.limits.memory) || string(self.limits.memory).matches('[eE]') || !isQuantity(string(self.limits.memory)) || quantity(string(self.requests.memory)).compareTo(quantity(string(self.limits.memory))) <= 0"
                - message: resources.requests.cpu must not exceed resources.limits.cpu
                  rule: "!has(self.requests.cpu) || string(self.requests.cpu).matches('[eE]') || !isQuantity(string(self.requests.cpu)) || !has(self.limits.cpu) || string(self.limits.cpu).matches('[eE]') || !isQuantity(string(self.limits.cpu)) || quantity(string(self.requests.cpu)).compareTo(quantity(string(self.limits.cpu))) <= 0"
                - message: resources.limits.memory must be at least 128Mi
                  rule: "!has(self.limits.memory) || string(self.limits.memory).matches('[eE]') || !isQuantity(string(self.limits.memory)) || quantity(string(self.limits.memory)).compareTo(quantity('128Mi')) >= 0"
                - message: resources.requests.memory must be at least 1Mi
                  rule: "!has(self.requests.memory) || string(self.requests.memory).matches('[eE]') || !isQuantity(string(self.requests.memory)) || quantity(string(self.requests.memory)).compareTo(quantity('1Mi')) >= 0"
                - message: resources.limits.cpu must be more than 0
                  rule: "!has(self.limits.cpu) || string(self.limits.cpu).matches('[eE]') || !isQuantity(string(self.limits.cpu)) || quantity(string(self.limits.cpu)).compareTo(quantity('0')) > 0"
                - message: resources.requests.cpu must be more than 0
                  rule: "!has(self.requests.cpu) || string(self.requests.cpu).matches('[eE]') || !isQuantity(string(self.requests.cpu)) || quantity(string(self.requests.cpu)).compareTo(quantity('0')) > 0"
              rollout:
                default:
                  drain:
                    deadline: 2m
                    rate: 200
                    serverReference: false
                    waitEndpointRemoval: 5s
                  minReadySeconds: 10
                  policy: Auto
                description: When and how pods are stopped and replaced.
                properties:
                  drain:
                    default:
                      deadline: 2m
                      rate: 200
                      serverReference: false
                      waitEndpointRemoval: 5s
                    description: How a stopping node disconnects its clients. A change rolls the pods.
                    properties:
                      deadline:
                        default: 2m
                        description: >-
                          Time after which the remaining clients are disconnected at once; default 2m.
                          The pod gets 60s more to stop.
                        maxLength: 20
                        type: string
                        x-kubernetes-validations:
                        - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                          rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                      rate:
                        default: 200
                        description: Clients disconnected per second, 1 to 100000; default 200.
                        maximum: 100000.0
                        minimum: 1.0
                        type: integer
                      serverReference:
                        default: false
                        description: "Whether MQTT 5 clients are told the host name of another broker (DISCONNECT 0x9C with a Server Reference). Needs service.perBroker.hostTemplate, and not the type NodePort. Default false: 0x8B."
                        type: boolean
                      waitEndpointRemoval:
                        default: 5s
                        description: >-
                          Time for which a pod that is to stop goes on serving, so that Services and load
                          balancers learn of it and send new clients elsewhere; 0s to 5m, in whole
                          seconds, default 5s. Choose 30s for a cloud load balancer with externalTrafficPolicy
                          Local.
                        maxLength: 20
                        type: string
                        x-kubernetes-validations:
                        - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                          rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                    type: object
                    x-kubernetes-validations:
                    - message: "rollout.drain.deadline must not exceed 1h: rollouts and drains of machines wait for it"
                      rule: "!self.deadline.matches('^([0-9]+[hms])+$') || duration(self.deadline) >= duration('0s') && duration(self.deadline) <= duration('1h')"
                    - message: "rollout.drain.waitEndpointRemoval must not exceed 5m: rollouts and drains of machines wait for it"
                      rule: "!self.waitEndpointRemoval.matches('^([0-9]+[hms])+$') || duration(self.waitEndpointRemoval) >= duration('0s') && duration(self.waitEndpointRemoval) <= duration('5m')"
                  minReadySeconds:
                    default: 10
                    description: >-
                      Seconds that a pod of a new template must have been ready before the next pod
                      is evicted, 0 to 3600; default 10. Choose more if a broker that fails may run that
                      long. A change does not restart pods.
                    maximum: 3600.0
                    minimum: 0.0
                    type: integer
                  policy:
                    default: Auto
                    description: "When a change of the pod template reaches pods that serve. Auto, the default: at once, pod by pod. Manual: once the annotation covey.io/approve-rollout has the value that condition UpgradePending names. A change does not restart pods."
                    enum:
                    - Auto
                    - Manual
                    type: string
                  windows:
                    description: "Weekly times in which pods that serve are replaced, at most 16. Default: at any time. A change does not restart pods."
                    items:
                      description: A weekly time in which pods are replaced.
                      properties:
                        days:
                          description: "Days on which the window begins. Default: every day."
                          items:
                            description: A day of the week.
                            enum:
                            - Mon
                            - Tue
                            - Wed
                            - Thu
                            - Fri
                            - Sat
                            - Sun
                            type: string
                          maxItems: 7
                          type: array
                        duration:
                          description: Length of the window, 1m to 24h. It may reach into the next day.
                          maxLength: 20
                          type: string
                          x-kubernetes-validations:
                          - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                            rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                        from:
                          description: Time of day at which the window begins, such as 22:00.
                          maxLength: 5
                          minLength: 5
                          type: string
                          x-kubernetes-validations:
                          - message: from must be a time of day from 00:00 to 23:59
                            rule: self.matches('^([01][0-9]|2[0-3]):[0-5][0-9]$')
                        timeZone:
                          default: UTC
                          description: Time zone of `from`, such as Europe/Berlin. Default UTC.
                          maxLength: 64
                          minLength: 1
                          type: string
                      required:
                      - duration
                      - from
                      type: object
                      x-kubernetes-validations:
                      - message: the duration of a rollout window must be between 1m and 24h
                        rule: "!self.duration.matches('^([0-9]+[hms])+$') || duration(self.duration) >= duration('1m') && duration(self.duration) <= duration('24h')"
                    maxItems: 16
                    type: array
                type: object
              service:
                default:
                  annotations: {}
                  perBroker:
                    enabled: false
                  type: ClusterIP
                description: >-
                  The Service that clients connect to. It has the name of the MqttCluster. A
                  change does not restart pods.
                properties:
                  annotations:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    default: {}
                    description: Annotations of the Service, for example for a load balancer. At most 32.
                    maxProperties: 32
                    type: object
                    x-kubernetes-validations:
                    - message: the key of an annotation must look like team or example.org/team
                      rule: >-
                        self.all(key,
                        key.matches('^([a-z0-9]([a-z0-9.-]*[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$'))
                  externalTrafficPolicy:
                    description: >-
                      Local preserves the client's source address. Needs type NodePort or
                      LoadBalancer.
                    enum:
                    - Cluster
                    - Local
                    - null
                    type: string
                  ipFamilies:
                    description: "IPv4, IPv6 or both, the preferred one first. Default: that of the Kubernetes cluster. To change the first one, delete the Service."
                    items:
                      description: A family of addresses.
                      enum:
                      - IPv4
                      - IPv6
                      type: string
                    maxItems: 2
                    type: array
                    x-kubernetes-list-type: set
                  ipFamilyPolicy:
                    description: "SingleStack, PreferDualStack or RequireDualStack. Default: SingleStack, by the API server."
                    enum:
                    - SingleStack
                    - PreferDualStack
                    - RequireDualStack
                    - null
                    type: string
                  loadBalancerClass:
                    description: "Implementation that provides the load balancer. Default: that of the Kubernetes cluster. To change it, delete the Service."
                    maxLength: 317
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: service.loadBalancerClass must look like example.org/internal
                      rule: >-
                        self.matches('^([a-z0-9]([a-z0-9.-]*[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$')
                  loadBalancerSourceRanges:
                    description: "Blocks of addresses that the load balancer admits, at most 16. Default: all."
                    items:
                      maxLength: 43
                      type: string
                      x-kubernetes-validations:
                      - message: >-
                          must be a block of addresses such as 10.0.0.0/8 or fd00::/8, without bits
                          beyond the prefix
                        rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                    maxItems: 16
                    type: array
                  perBroker:
                    default:
                      enabled: false
                    description: A further Service for each broker, so that clients can choose theirs.
                    properties:
                      enabled:
                        default: false
                        description: >-
                          Creates a Service NAME-ORDINAL for each broker, with the settings of the common
                          one except its node ports. Default false.
                        type: boolean
                      hostTemplate:
                        description: >-
                          Host name of each broker, such as mqtt-{ordinal}.example.org. It becomes the
                          annotations of its Service from which external-dns makes a DNS record.
                        maxLength: 253
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            service.perBroker.hostTemplate must be a host name with {ordinal} in it, such
                            as mqtt-{ordinal}.example.org
                          rule: >-
                            self.contains('{ordinal}') && self.replace('{ordinal}',
                            '0').matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                    type: object
                    x-kubernetes-validations:
                    - message: "service.perBroker.hostTemplate needs perBroker.enabled: true"
                      rule: "!has(self.hostTemplate) || self.enabled"
                  ports:
                    description: >-
                      Ports of the Service that are not those of the listeners, such as 443 for a
                      listener on 8883.
                    items:
                      description: A port of the Service.
                      properties:
                        name:
                          description: Name of the listener that the port leads to.
                          maxLength: 15
                          minLength: 1
                          type: string
                        nodePort:
                          description: "Port of the machines. Default: chosen by the API server. Needs type NodePort or LoadBalancer."
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                        port:
                          description: "Port of the Service, 1 to 65535. Default: that of the listener."
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                      required:
                      - name
                      type: object
                    maxItems: 8
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                    x-kubernetes-validations:
                    - message: every listener needs a port of the Service of its own
                      rule: self.all(a, !has(a.port) || self.exists_one(b, has(b.port) && b.port == a.port))
                  type:
                    default: ClusterIP
                    description: How the Service is exposed. Default ClusterIP.
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    type: string
                type: object
                x-kubernetes-validations:
                - message: externalTrafficPolicy needs service.type NodePort or LoadBalancer
                  rule: "!has(self.externalTrafficPolicy) || self.type != 'ClusterIP'"
                - message: nodePort needs service.type NodePort or LoadBalancer
                  rule: "!has(self.ports) || self.type != 'ClusterIP' || !self.ports.exists(port, has(port.nodePort))"
                - message: loadBalancerClass and loadBalancerSourceRanges need service.type LoadBalancer
                  rule: "!has(self.loadBalancerClass) && !has(self.loadBalancerSourceRanges) || self.type == 'LoadBalancer'"
                - message: two ipFamilies need ipFamilyPolicy PreferDualStack or RequireDualStack
                  rule: "!has(self.ipFamilies) || size(self.ipFamilies) < 2 || has(self.ipFamilyPolicy) && self.ipFamilyPolicy != 'SingleStack'"
              sessions:
                default:
                  expiryMax: 168h
                  maxPerUser: 100000
                  maxQueuedBytes: 64Mi
                  maxQueuedMessages: 100000
                  maxSubscriptions: 10000
                  queueFullPolicy: RejectNewest
                description: >-
                  Limits of sessions and their queues. A change rolls the pods; a session gets it
                  when its client next connects.
                properties:
                  expiryMax:
                    default: 168h
                    description: >-
                      Upper bound of every session's expiry, and the expiry of MQTT 3.1.1 sessions
                      with Clean Session 0. Default 168h.
                    maxLength: 20
                    type: string
                    x-kubernetes-validations:
                    - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                      rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                  expiryWhenUnset:
                    description: "Expiry of a session whose MQTT 5 client sets Clean Start 0 and no Session Expiry Interval. Default: 2h, or expiryMax if that is less. 0s ends the session with its connection, as MQTT 5 specifies."
                    maxLength: 20
                    type: string
                    x-kubernetes-validations:
                    - message: must be a duration in whole seconds such as 90s, 10m or 1h30m
                      rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,9}s)?$') && size(self) > 0
                  maxPerUser:
                    default: 100000
                    description: >-
                      Durable sessions of one user, connected or not, 1 to 10000000; default 100000.
                      Each shard admits an equal part, so the first refusal comes somewhat earlier. A
                      further session is refused with 0x97.
                    maximum: 10000000.0
                    minimum: 1.0
                    type: integer
                  maxQueuedBytes:
                    default: 64Mi
                    description: Bytes queued for one session; default 64Mi.
                    maxLength: 20
                    minimum: 0.0
                    pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                    x-kubernetes-int-or-string: true
                  maxQueuedBytesPerUser:
                    description: "Bytes queued for all durable sessions and shared subscriptions of one user, at least 1Mi. Each shard admits an equal part, and a single queue gets at most seven eighths of one part. At the quota the queues of that user count as full. Default: any number."
                    maxLength: 20
                    minimum: 0.0
                    pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                    x-kubernetes-int-or-string: true
                  maxQueuedMessages:
                    default: 100000
                    description: Messages queued for one session, 1 to 10000000; default 100000.
                    maximum: 10000000.0
                    minimum: 1.0
                    type: integer
                  maxSubscriptions:
                    default: 10000
                    description: >-
                      Subscriptions of one session, 1 to 100000; default 10000. A further one, or one
                      beyond 1 MiB of filters, is refused with 0x97.
                    maximum: 100000.0
                    minimum: 1.0
                    type: integer
                  queueFullPolicy:
                    default: RejectNewest
                    description: >-
                      What happens to a message for a full queue. RejectNewest, the only value, keeps
                      the queue and rejects the message.
                    enum:
                    - RejectNewest
                    type: string
                type: object
                x-kubernetes-validations:
                - message: "sessions.expiryWhenUnset must not exceed sessions.expiryMax: lower it, or leave it out to get 2h or expiryMax, whichever is less"
                  rule: "!has(self.expiryWhenUnset) || !self.expiryWhenUnset.matches('^([0-9]+[hms])+$') || !self.expiryMax.matches('^([0-9]+[hms])+$') || duration(self.expiryWhenUnset) <= duration(self.expiryMax)"
                - message: "sessions.maxQueuedBytes must be at least 1Ki: a session could queue nothing"
                  rule: "!has(self.maxQueuedBytes) || string(self.maxQueuedBytes).matches('[eE]') || !isQuantity(string(self.maxQueuedBytes)) || quantity(string(self.maxQueuedBytes)).compareTo(quantity('1Ki')) >= 0"
                - message: "sessions.maxQueuedBytesPerUser must be at least 1Mi: leave it out for no quota"
                  rule: "!has(self.maxQueuedBytesPerUser) || string(self.maxQueuedBytesPerUser).matches('[eE]') || !isQuantity(string(self.maxQueuedBytesPerUser)) || quantity(string(self.maxQueuedBytesPerUser)).compareTo(quantity('1Mi')) >= 0"
              shards:
                default: 8
                description: >-
                  Number of shards (Raft groups) of durable sessions, 1 to 128; default 8. Cannot
                  change. Use fewer with few CPU cores.
                maximum: 128.0
                minimum: 1.0
                type: integer
                x-kubernetes-validations:
                - message: "shards cannot change after creation: create another cluster"
                  rule: self == oldSelf
              storage:
                default:
                  accessMode: ReadWriteOnce
                  deletionPolicy: Retain
                  replaceLostVolume: Manual
                  reserve: 10%
                  scaleDownPolicy: Retain
                  size: 10Gi
                description: The volume of each node.
                properties:
                  accessMode:
                    default: ReadWriteOnce
                    description: >-
                      Access mode of the volume claims; default ReadWriteOnce. ReadWriteOncePod needs
                      a CSI driver. Cannot change once the cluster is formed.
                    enum:
                    - ReadWriteOnce
                    - ReadWriteOncePod
                    type: string
                  deletionPolicy:
                    default: Retain
                    description: >-
                      Whether the volume claims are kept (Retain, the default) or deleted (Delete)
                      when the MqttCluster is deleted.
                    enum:
                    - Retain
                    - Delete
                    type: string
                  replaceLostVolume:
                    default: Manual
                    description: "Replacement policy for a damaged volume, a volume that was restored from an older copy, or a local volume whose machine is gone. Manual, the default: condition Degraded has the commands. Auto: the operator deletes the claim and the pod once all other nodes are ready and have all data, and the node joins with an empty volume."
                    enum:
                    - Manual
                    - Auto
                    type: string
                  reserve:
                    default: 10%
                    description: >-
                      Part of the volume to keep free, 0% to 50%; default 10%, at most 10Gi, and at
                      least 512Mi of volumes from 5Gi on. While less is free, the broker refuses
                      messages that it would have to store. A change rolls the pods.
                    maxLength: 8
                    type: string
                    x-kubernetes-validations:
                    - message: must be a percentage from 0% to 50%
                      rule: self.matches('^([0-4]?[0-9]|50)%$')
                  scaleDownPolicy:
                    default: Retain
                    description: >-
                      Whether the volume claim of a node that has left, because replicas was lowered,
                      is kept (Retain, the default) or deleted (Delete). Its sessions have moved to
                      other nodes before. A node that comes back on a kept volume empties it first.
                    enum:
                    - Retain
                    - Delete
                    type: string
                  size:
                    default: 10Gi
                    description: >-
                      Size of each node's volume in bytes, at least 64Mi; default 10Gi. It can grow
                      if the StorageClass allows volume expansion, and never shrinks. Condition Resizing
                      says how far that is.
                    maxLength: 20
                    minimum: 0.0
                    pattern: ^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$
                    x-kubernetes-int-or-string: true
                  storageClassName:
                    description: "StorageClass of the volume claims. Default: the default class of the Kubernetes cluster. Cannot change once the cluster is formed."
                    maxLength: 253
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: "storage.storageClassName must be the name of a StorageClass: lower case letters, digits, dashes and dots"
                      rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                type: object
                x-kubernetes-validations:
                - message: storage.size must be at least 64Mi
                  rule: "!has(self.size) || string(self.size).matches('[eE]') || !isQuantity(string(self.size)) || quantity(string(self.size)).compareTo(quantity('64Mi')) >= 0"
            type: object
            x-kubernetes-validations:
            - message: "mqtt.maxRetainedBytes must not exceed half of resources.limits.memory: every node keeps all retained messages in memory"
              rule: "!has(self.mqtt.maxRetainedBytes) || string(self.mqtt.maxRetainedBytes).matches('[eE]') || !isQuantity(string(self.mqtt.maxRetainedBytes)) || !has(self.resources.limits.memory) || string(self.resources.limits.memory).matches('[eE]') || !isQuantity(string(self.resources.limits.memory)) || quantity(string(self.mqtt.maxRetainedBytes)).add(quantity(string(self.mqtt.maxRetainedBytes))).compareTo(quantity(string(self.resources.limits.memory))) <= 0"
            - message: "listeners[].from and networkPolicy.monitoringFrom need networkPolicy.enabled: true"
              rule: >-
                self.networkPolicy.enabled || !has(self.networkPolicy.monitoringFrom) &&
                self.listeners.all(listener, !has(listener.from))
            - message: service.ports[].name must be the name of a listener
              rule: "!has(self.service.ports) || self.service.ports.all(port, self.listeners.exists(listener, listener.name == port.name))"
            - message: every listener needs a port of the Service of its own
              rule: "!has(self.service.ports) || self.service.ports.all(a, !has(a.port) || self.listeners.all(listener, listener.port != a.port || listener.name == a.name || self.service.ports.exists(b, b.name == listener.name && has(b.port))))"
            - message: "proxy needs networkPolicy.enabled: true: others that reach the brokers' ports for HAProxy could name any address as theirs"
              rule: "!has(self.proxy) || self.networkPolicy.enabled"
            - message: >-
                with proxy, brokers also listen on the port of each listener plus 10000, which
                must be free and at most 65535, and no listener can be called proxy-metrics
              rule: "!has(self.proxy) || self.listeners.all(a, a.port <= 55535 && a.name != 'proxy-metrics' && self.listeners.all(b, b.port != a.port + 10000))"
            - message: "proxy.terminateTls must name listeners with tls, with one certificate, and without tls.clientAuth: brokers would not see the certificates of clients"
              rule: "!has(self.proxy) || !has(self.proxy.terminateTls) || self.proxy.terminateTls.all(name, self.listeners.exists(a, a.name == name && has(a.tls) && a.tls.clientAuth == 'None' && (!has(a.tls.additionalSecretNames) || size(a.tls.additionalSecretNames) == 0)))"
            - message: >-
                with proxy.terminateTls, brokers listen on the port of the listener plus 20000,
                which must be free and at most 65535
              rule: "!has(self.proxy) || !has(self.proxy.terminateTls) || self.listeners.all(a, !(a.name in self.proxy.terminateTls) || a.port <= 45535 && self.listeners.all(b, b.port != a.port + 20000))"
            - message: >-
                proxy.stickyByClientId must name listeners with the protocol mqtt, or with
                mqtts that are in proxy.terminateTls
              rule: "!has(self.proxy) || !has(self.proxy.stickyByClientId) || self.proxy.stickyByClientId.all(name, self.listeners.exists(a, a.name == name && (a.protocol == 'mqtt' || a.protocol == 'mqtts' && has(self.proxy.terminateTls) && name in self.proxy.terminateTls)))"
          status:
            default:
              observedGeneration: 0
            description: Observed state of the cluster.
            properties:
              acl:
                description: The access document that the nodes should enforce.
                properties:
                  nodesInSync:
                    default: 0
                    description: Number of nodes that enforce this revision.
                    format: int64
                    type: integer
                  revision:
                    default: ""
                    description: Revision of the document, `r<number>:<hash>`.
                    type: string
                  rules:
                    default: 0
                    description: Rules of all users in the document.
                    format: int64
                    type: integer
                  users:
                    default: 0
                    description: Users in the document. Anonymous clients count as one user.
                    format: int64
                    type: integer
                type: object
              alerts:
                default: []
                description: Firing alerts, at most 20.
                items:
                  description: A firing alert.
                  properties:
                    name:
                      default: ""
                      description: Name of the alert.
                      type: string
                    pod:
                      description: "Pod that the alert is about. Absent: the whole cluster."
                      type: string
                    severity:
                      default: ""
                      description: One of info, warning and critical.
                      type: string
                    since:
                      default: ""
                      description: Time at which it began to fire, RFC 3339.
                      type: string
                  type: object
                type: array
              alertsFiring:
                default: 0
                description: Number of firing alerts.
                format: int32
                type: integer
              certificates:
                description: Certificates for connections between brokers, and from the operator to brokers.
                properties:
                  authorityExpires:
                    default: ""
                    description: End of the authority, RFC 3339. It is replaced a year before.
                    type: string
                  expires:
                    default: ""
                    description: >-
                      End of the certificate that the brokers share, RFC 3339. It is renewed 30 days
                      before.
                    type: string
                  rotation:
                    description: "While the authority is being replaced: TrustNew until every node trusts the new one, then ReplaceCertificates until every node uses a certificate of it."
                    type: string
                  waitingFor:
                    description: Nodes that the rotation waits for.
                    items:
                      type: string
                    type: array
                type: object
              clusterId:
                description: >-
                  Id of the cluster (a UUID), stored on the volume of every node. Set once a node
                  reports it.
                type: string
              conditions:
                default: []
                description: >-
                  Conditions Ready, Available, Progressing, Degraded, QuorumHealthy, AclSynced,
                  Alerting, UpgradePending, ScalingLimited, Resizing and Paused.
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              formation:
                description: >-
                  Id and first members of the cluster. Written before any node is told to form
                  the cluster.
                properties:
                  clusterId:
                    default: ""
                    description: Id of the cluster, a UUID.
                    type: string
                  members:
                    default: []
                    description: First members, at most three. Other nodes join them.
                    items:
                      description: A first member of the cluster.
                      properties:
                        nodeId:
                          default: ""
                          description: Id of the volume that the node had at formation.
                          type: string
                        ordinal:
                          default: 0
                          description: Number of the pod in the StatefulSet.
                          minimum: 0.0
                          type: integer
                      type: object
                    type: array
                type: object
              lastRollout:
                description: What the last replacement of pods has cost clients.
                properties:
                  clientsMoved:
                    default: 0
                    description: Number of clients that were connected to these pods when they began to stop.
                    format: int64
                    type: integer
                  duration:
                    description: >-
                      Time until every node was ready and no pod was left to replace, such as 3m12s.
                      Absent while it lasts. What is postponed or paused begins a new record when it
                      goes on.
                    type: string
                  interrupted:
                    default: false
                    description: "True if the operator was restarted meanwhile: what happened while it did not run is missing in the numbers."
                    type: boolean
                  messagesDropped:
                    additionalProperties:
                      format: int64
                      type: integer
                    default: {}
                    description: >-
                      Number of messages that were dropped meanwhile, by reason, as in
                      mqtt_broker_messages_dropped_total.
                    type: object
                  podsReplaced:
                    default: 0
                    description: Number of pods that were replaced.
                    format: int64
                    type: integer
                  reconnectP99Ms:
                    description: >-
                      Milliseconds within which 99 of 100 of these sessions were resumed, rounded up
                      to a bound of the histogram. Absent if there were none, or if interrupted.
                    format: int64
                    type: integer
                  sessionsResumed:
                    default: 0
                    description: >-
                      Number of durable sessions that went offline and were resumed meanwhile,
                      whatever the reason was.
                    format: int64
                    type: integer
                  started:
                    default: ""
                    description: Time at which the first pod was evicted, RFC 3339.
                    type: string
                type: object
              listeners:
                default: []
                description: Where clients connect, by listener.
                items:
                  description: Where clients connect to a listener.
                  properties:
                    addresses:
                      default: []
                      description: "Addresses as host:port. First the name of the Service within Kubernetes, then its cluster IPs, then those for clients outside: of the load balancer, or of the machines that run brokers (NodePort)."
                      items:
                        type: string
                      type: array
                    name:
                      default: ""
                      description: Name of the listener.
                      type: string
                  type: object
                type: array
              nodes:
                default: []
                description: State of each node.
                items:
                  description: State of one node.
                  properties:
                    aclRevision:
                      description: Access revision that the node enforces.
                      type: string
                    certificates:
                      description: Certificates that the listeners with TLS present.
                      items:
                        description: The certificate that a listener presents to clients.
                        properties:
                          expires:
                            default: ""
                            description: When it or one of its intermediates expires, whichever is first; RFC 3339.
                            type: string
                          listener:
                            default: ""
                            description: Name of the listener.
                            type: string
                          sha256:
                            default: ""
                            description: SHA-256 of the certificate, 64 hexadecimal digits.
                            type: string
                        type: object
                      type: array
                    connections:
                      description: Connected clients.
                      format: int64
                      type: integer
                    diskFreePercent:
                      description: Free space of the volume in percent.
                      format: int64
                      type: integer
                    failingChecks:
                      description: Readiness checks that fail.
                      items:
                        type: string
                      type: array
                    incarnation:
                      description: Number that increases with each start of the broker.
                      format: int64
                      type: integer
                    member:
                      default: false
                      description: Whether the node is a member of the cluster.
                      type: boolean
                    name:
                      default: ""
                      description: Name of the pod.
                      type: string
                    nodeId:
                      description: Id of the node's volume, 16 hexadecimal digits, generated once per volume.
                      type: string
                    ordinal:
                      default: 0
                      description: Number of the pod in the StatefulSet, from 0.
                      format: int32
                      type: integer
                    sessions:
                      description: Durable sessions in the shards that the node leads.
                      format: int64
                      type: integer
                    state:
                      default: ""
                      description: Running, Draining, NotReady, Forming, Unreachable, Missing or Foreign.
                      type: string
                  type: object
                type: array
              observedGeneration:
                description: >-
                  Generation of the spec that this status describes; 0 until the operator has
                  seen the object.
                format: int64
                type: integer
              quorum:
                description: Whether the cluster can acknowledge messages.
                properties:
                  leaderlessGroups:
                    default: 0
                    description: Number of groups whose leader no node knows.
                    format: int64
                    type: integer
                  metaLeader:
                    description: Pod of the node that leads the meta group.
                    type: string
                  state:
                    default: ""
                    description: Healthy, Degraded, Lost, Forming or Unknown.
                    type: string
                type: object
              ready:
                default: ""
                description: Ready nodes of all nodes, such as 3/3.
                type: string
              readyReplicas:
                default: 0
                description: Number of ready nodes.
                format: int32
                type: integer
              replicas:
                default: 0
                description: Number of pods that exist.
                format: int32
                type: integer
              selector:
                default: ""
                description: Label selector of the pods, for the scale subresource.
                type: string
              totals:
                description: Totals of the cluster, written at most every 10 s.
                properties:
                  connections:
                    default: 0
                    description: Connected clients.
                    format: int64
                    type: integer
                  retained:
                    default: 0
                    description: >-
                      Retained messages. Every node holds all of them, so this is the largest number
                      that a node reports.
                    format: int64
                    type: integer
                  sessions:
                    default: 0
                    description: Durable sessions.
                    format: int64
                    type: integer
                type: object
              version:
                description: Versions of the running brokers.
                properties:
                  current:
                    default: ""
                    description: Lowest version that any node reports.
                    type: string
                  pending:
                    default: []
                    description: Pods that run an earlier template.
                    items:
                      type: string
                    type: array
                type: object
              volumeSize:
                description: Size that every volume claim has at least, as last applied from storage.size.
                maxLength: 32
                type: string
              workload:
                description: The StatefulSet as last applied.
                properties:
                  generation:
                    default: 0
                    description: Generation of the StatefulSet after it was applied.
                    format: int64
                    type: integer
                  hash:
                    default: ""
                    description: Hash of the desired StatefulSet.
                    type: string
                  uid:
                    default: ""
                    description: UID of the StatefulSet.
                    type: string
                type: object
            type: object
        required:
        - spec
        title: MqttCluster
        type: object
        x-kubernetes-validations:
        - message: "the name of an MqttCluster becomes part of host names: at most 45 lower case letters, digits and dashes, a letter first"
          rule: >-
            self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') &&
            size(self.metadata.name) <= 45
        - message: "storage.accessMode and storageClassName cannot change once the cluster is formed: create another cluster"
          rule: "!has(self.status) || !has(self.status.clusterId) || self.spec.storage.accessMode == oldSelf.spec.storage.accessMode && has(self.spec.storage.storageClassName) == has(oldSelf.spec.storage.storageClassName) && (!has(self.spec.storage.storageClassName) || self.spec.storage.storageClassName == oldSelf.spec.storage.storageClassName)"
        - message: "fence.lease cannot change once the cluster is formed, because all brokers need the same value: see 'Changing the lease' in docs/operations.md"
          rule: "!has(self.status) || !has(self.status.clusterId) || self.spec.fence.lease == oldSelf.spec.fence.lease"
        - message: "the port of a listener cannot get another name: the Service finds pods by that name, and would reach none until they are replaced"
          rule: "!has(self.status) || !has(self.status.clusterId) || self.spec.listeners.all(a, oldSelf.spec.listeners.all(b, a.port != b.port || a.name == b.name))"
        - message: "storage.size cannot go below status.volumeSize: volumes grow and never shrink"
          rule: "!has(self.status) || !has(self.status.volumeSize) || self.spec.storage.size == oldSelf.spec.storage.size || !has(self.spec.storage.size) || string(self.spec.storage.size).matches('[eE]') || !isQuantity(string(self.spec.storage.size)) || quantity(string(self.spec.storage.size)).compareTo(quantity(self.status.volumeSize)) >= 0"
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
