# Generated from the types by `cargo run -p covey-crds --example generate`; do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: mqttaccessreviews.covey.io
spec:
  group: covey.io
  names:
    categories:
    - covey
    kind: MqttAccessReview
    plural: mqttaccessreviews
    shortNames:
    - mqr
    singular: mqttaccessreview
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.username
      name: Username
      type: string
    - jsonPath: .status.allowed
      name: Allowed
      type: boolean
    - jsonPath: .status.affectedClients
      name: Affected
      type: integer
    - jsonPath: .status.explanation
      name: Explanation
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          Asks the brokers whether a client may publish or subscribe, by which rule, and
          which connected clients other rules would affect. It changes nothing, and the
          operator deletes it after five minutes.
        properties:
          spec:
            description: The question.
            properties:
              action:
                description: What the client asks for.
                enum:
                - Publish
                - Subscribe
                type: string
              address:
                default: ""
                description: IP address of the client, for bans and rows of the database that name addresses.
                maxLength: 45
                type: string
              clientId:
                default: ""
                description: >-
                  Client id that the client sends. Needed if the user has a clientIdPattern, or
                  rules that depend on it.
                maxLength: 1024
                type: string
              clusterRef:
                description: The MqttCluster to ask, in the same namespace.
                properties:
                  name:
                    description: Name of the MqttCluster.
                    maxLength: 63
                    minLength: 1
                    pattern: ^[-a-z0-9]+$
                    type: string
                required:
                - name
                type: object
              proposedRules:
                description: "At most 32 rules to try in place of the user's own. Those of MqttAcls stay. Absent: the rules in force."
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
              qos:
                default: 0
                description: QoS of the publish or the subscription, 0 to 2; default 0.
                maximum: 2.0
                minimum: 0.0
                type: integer
              retain:
                default: false
                description: Whether the publish has the RETAIN flag. Default false.
                type: boolean
              topic:
                description: Topic name to publish to, or topic filter to subscribe to.
                maxLength: 1024
                minLength: 1
                type: string
              username:
                description: "User name that the client sends: that of an MqttUser, or of a user in the database. Empty: a client without one."
                maxLength: 256
                type: string
            required:
            - action
            - clusterRef
            - topic
            - username
            type: object
          status:
            description: The answer. It is given once for each generation of the spec.
            properties:
              affectedClientIds:
                description: Their client ids, at most 20 from each broker.
                items:
                  type: string
                type: array
              affectedClients:
                description: >-
                  Connected clients of the user with a subscription that proposedRules do not
                  allow in full. Absent without proposedRules.
                minimum: 0.0
                type: integer
              allowed:
                description: Whether every broker that answered allows it. Absent if none answered.
                type: boolean
              explanation:
                default: ""
                description: >-
                  The rule that decides, and the brokers that did not answer; or why there is no
                  answer.
                type: string
              observedGeneration:
                description: Generation of the spec that was answered.
                format: int64
                type: integer
            type: object
        required:
        - spec
        title: MqttAccessReview
        type: object
    served: true
    storage: true
    subresources:
      status: {}
