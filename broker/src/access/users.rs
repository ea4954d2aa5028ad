//! The users of one document, compiled.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use covey_codec::{MqttStr, QoS};
use covey_contract::access::{self as contract, CertificateName, Document, Error, SharedUser, User, group_of_entry};
use covey_core::access::{Action, ClientIdPattern, Decision, Effect, Identity, OnDenial, RuleParts, Rules, Veto};
use covey_core::topic::{Filter, Name, Subscription};
use tokio::time::Instant;

use super::hash::Work;
use super::observer::Observer;
use super::proof::{Proof, Proofs};
use super::user_source::Grant;

/// All users of one document.
pub(super) struct Users {
    /// Revision of the document.
    pub(super) revision: u64,
    /// Hash of the document's content.
    pub(super) hash: String,
    /// Number of rules of all users.
    pub(super) rules: u32,
    /// Users by user name.
    by_name: HashMap<Arc<str>, Arc<Principal>>,
    /// The entries of groups, by the name of the group.
    by_group: HashMap<Box<str>, Arc<Principal>>,
    /// Users by the names of their certificates.
    by_certificate: HashMap<CertificateName, Vec<Arc<Principal>>>,
    /// What a wrong password costs, whatever the user: each function as often as for the user who has it most.
    pub(super) work: Work,
}

impl Users {
    /// Compiles the users of the document. Those that are the same in `before` are taken from there.
    ///
    /// # Errors
    /// Returns an error that names the first user that does not compile.
    pub(super) fn compile(
        document: &Document,
        before: Option<&Self>,
        observer: &Arc<dyn Observer>,
    ) -> Result<Self, Error> {
        let compile = |user: &SharedUser| {
            let known = before.and_then(|before| before.entry(&user.name)).filter(|known| known.entry == *user);
            if let Some(known) = known {
                return Ok(known.clone());
            }
            let compiled = Principal::compile(user, observer);
            compiled.map(Arc::new).map_err(|problem| Error::User { user: user.name.clone(), problem })
        };
        let list: Vec<Arc<Principal>> = document.users.iter().map(compile).collect::<Result<_, _>>()?;
        let rules = count(list.iter().map(|principal| principal.rules.len()).sum());
        let (groups, list): (Vec<_>, Vec<_>) =
            list.into_iter().partition(|principal| principal.entry.group().is_some());
        let (mut work, mut by_certificate) = (Work::default(), HashMap::<_, Vec<_>>::new());
        for principal in &list {
            work.raise(&Work::of(principal.proofs.valid().filter_map(Proof::hash)));
            for proof in principal.proofs.valid() {
                if let Proof::Certificate(name) = proof {
                    by_certificate.entry(name.clone()).or_default().push(principal.clone());
                }
            }
        }
        Ok(Self {
            revision: document.revision,
            hash: document.hash(),
            rules,
            by_group: groups.iter().filter_map(|group| Some((group.entry.group()?.into(), group.clone()))).collect(),
            work,
            by_certificate,
            by_name: list.into_iter().map(|principal| (principal.name.clone(), principal)).collect(),
        })
    }

    pub(super) fn len(&self) -> u32 {
        count(self.by_name.len())
    }

    pub(super) fn get(&self, name: &str) -> Option<&Arc<Principal>> {
        self.by_name.get(name)
    }

    /// Returns the user or the group with this name in the document.
    fn entry(&self, name: &str) -> Option<&Arc<Principal>> {
        group_of_entry(name).map_or_else(|| self.get(name), |group| self.by_group.get(group))
    }

    /// Returns whether the name is that of a user. "" is nobody's: it stands for anonymous clients.
    pub(super) fn has(&self, name: &str) -> bool {
        !name.is_empty() && self.by_name.contains_key(name)
    }

    /// Returns the user whose certificate has one of these names. If several users have it, the client must have sent the user
    /// name: which of them it is would be a guess.
    pub(super) fn certified(&self, username: &str, names: &[CertificateName]) -> Option<&Arc<Principal>> {
        let mut found = names.iter().filter_map(|name| self.by_certificate.get(name)).flatten();
        if !username.is_empty() {
            return found.find(|user| *user.name == *username);
        }
        let first = found.next()?;
        found.all(|other| Arc::ptr_eq(first, other)).then_some(first)
    }

    /// Returns the last logins with previous passwords as Unix times in seconds, by user name.
    pub(super) fn previous_password_uses(&self) -> impl Iterator<Item = (String, i64)> {
        self.by_name
            .values()
            .filter_map(|user| user.proofs.last_use_of_previous().map(|time| (user.name().into(), time)))
    }

    /// Returns the users and groups as the document has them, sorted by name.
    pub(super) fn document(&self) -> Vec<SharedUser> {
        let all = self.by_name.values().chain(self.by_group.values());
        let mut users: Vec<SharedUser> = all.map(|principal| principal.entry.clone()).collect();
        users.sort_by(|a, b| a.name.cmp(&b.name));
        users
    }

    /// Returns the user of clients without user name; `None` if the document admits none.
    pub(super) fn anonymous(&self) -> Option<Arc<Principal>> {
        self.get("").cloned()
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// A user with the rights of one revision.
pub struct Principal {
    /// The user in the document.
    entry: SharedUser,
    /// User name; "" is the user of clients without one.
    name: Arc<str>,
    /// Client ids that the user may use; `None` admits every client id.
    pattern: Option<ClientIdPattern>,
    /// Compiled rules of the user.
    rules: Arc<Rules>,
    /// Verifiers of the user's credentials.
    pub(super) proofs: Proofs,
    /// When the token ends with which a client has proved to be this user of the document.
    token_ends: Option<Instant>,
    /// Where the rules come from if the user is not in the document.
    granted: Option<Granted>,
    observer: Arc<dyn Observer>,
}

/// What the rules of a user of another source consist of.
struct Granted {
    grant: Arc<Grant>,
    /// The rules of the grant. They come first.
    own: Arc<Rules>,
    /// The entries of the client's groups, in the order of their rules.
    groups: Vec<Arc<Principal>>,
}

impl fmt::Debug for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Principal").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Principal {
    fn without_rights(entry: SharedUser, observer: &Arc<dyn Observer>) -> Self {
        Self {
            name: entry.name.as_str().into(),
            entry,
            pattern: None,
            rules: Arc::default(),
            proofs: Proofs::default(),
            token_ends: None,
            granted: None,
            observer: observer.clone(),
        }
    }

    fn compile(user: &SharedUser, observer: &Arc<dyn Observer>) -> Result<Self, String> {
        let rules = Arc::new(compile_rules(user)?);
        Ok(Self {
            pattern: user.client_id_pattern.as_deref().map(ClientIdPattern::new),
            rules,
            proofs: Proofs::new(user)?,
            ..Self::without_rights(user.clone(), observer)
        })
    }

    /// Returns a user of another source with the rules of its grant, and still without those of its groups. `None` if they were
    /// taken back.
    pub(super) fn granted(name: &str, grant: &Arc<Grant>, observer: &Arc<dyn Observer>) -> Option<Arc<Self>> {
        let granted = Granted { grant: grant.clone(), own: grant.rules()?, groups: vec![] };
        Some(Self::composed(User { name: name.to_owned(), ..User::anonymous(vec![]) }.into(), granted, observer))
    }

    fn composed(entry: SharedUser, granted: Granted, observer: &Arc<dyn Observer>) -> Arc<Self> {
        let Granted { own, groups, .. } = &granted;
        let all = std::iter::once(own).chain(groups.iter().map(|group| &group.rules));
        let rules = if groups.is_empty() { own.clone() } else { Arc::new(Rules::joined(all)) };
        Arc::new(Self { rules, granted: Some(granted), ..Self::without_rights(entry, observer) })
    }

    /// Returns this user of another source with the rules that it and its groups have now, and itself if they are the same. `None`
    /// if they were taken back, and for a user of the document.
    pub(super) fn with_present_rules(self: &Arc<Self>, users: &Users) -> Option<Arc<Self>> {
        let former = self.granted.as_ref()?;
        let (grant, own) = (former.grant.clone(), former.grant.rules()?);
        let names = grant.membership.iter().flat_map(|membership| membership.groups.iter());
        let groups: Vec<Arc<Self>> = names.filter_map(|group| users.by_group.get(group)).cloned().collect();
        if Arc::ptr_eq(&own, &former.own) && groups.iter().map(Arc::as_ptr).eq(former.groups.iter().map(Arc::as_ptr)) {
            return Some(self.clone());
        }
        Some(Self::composed(self.entry.clone(), Granted { grant, own, groups }, &self.observer))
    }

    /// Returns this user of the document for a client whose token ends at this time; `None` is never.
    pub(super) fn until(self: &Arc<Self>, token_ends: Option<Instant>) -> Arc<Self> {
        if token_ends.is_none() {
            return self.clone();
        }
        let (pattern, rules) = (self.pattern.clone(), self.rules.clone());
        Arc::new(Self { pattern, rules, token_ends, ..Self::without_rights(self.entry.clone(), &self.observer) })
    }

    /// Returns this user of the document with the rights of `present`, and itself if they are the same.
    pub(super) fn with_rights_of(self: &Arc<Self>, present: &Arc<Self>) -> Arc<Self> {
        if Arc::ptr_eq(&self.rules, &present.rules) { self.clone() } else { present.until(self.token_ends) }
    }

    /// Returns whether the user is one of the access document.
    pub fn is_in_document(&self) -> bool {
        self.granted.is_none()
    }

    /// Returns whether any rule of the user or of its groups allows something.
    pub fn has_rights(&self) -> bool {
        self.rules.has_allow_rule()
    }

    /// Returns the user as the document has it. That of another source has only its name.
    pub fn entry(&self) -> &SharedUser {
        &self.entry
    }

    /// Returns when the client must have logged in again; `None` if never.
    pub fn ends(&self) -> Option<Instant> {
        self.granted.as_ref().map_or(self.token_ends, |granted| granted.grant.ends())
    }

    /// Returns an estimate of the bytes of the rules and groups that only this login holds.
    pub fn own_bytes(&self) -> usize {
        self.granted.as_ref().map_or(0, |granted| granted.grant.own_bytes)
    }

    /// Returns the user name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the `MqttAcl` that the rule at this position is from, and its number there; `None` for an own rule.
    pub fn shared_rule(&self, position: usize) -> Option<(&str, usize)> {
        let Some(granted) = &self.granted else { return self.entry.shared_rule(position) };
        let mut position = position.checked_sub(granted.own.len())?;
        for group in &granted.groups {
            let Some(later) = position.checked_sub(group.rules.len()) else { return group.shared_rule(position) };
            position = later;
        }
        None
    }

    /// Returns the `onDenial` setting of the deciding rule; `None` if the rule has none.
    pub fn on_denial(&self, decision: Decision) -> Option<contract::OnDenial> {
        self.rules.on_denial(decision).map(|on_denial| match on_denial {
            OnDenial::Ignore => contract::OnDenial::Ignore,
            OnDenial::Disconnect => contract::OnDenial::Disconnect,
        })
    }

    /// Returns whether this is the user of clients without user name.
    pub fn is_anonymous(&self) -> bool {
        self.name.is_empty()
    }

    /// Returns whether the user may use the client id.
    pub fn may_take(&self, client_id: &str) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| pattern.admits(client_id))
    }

    /// Decides whether the user may publish to the topic. An invalid topic name is denied.
    pub fn may_publish(&self, client_id: &str, topic: &str, qos: QoS, retain: bool) -> Decision {
        let decision = Name::borrowed(topic).map_or(Decision::NoMatch, |topic| {
            self.decide(|rules| rules.decide_publish(self.identity(client_id), &topic, qos, retain))
        });
        self.count(Action::Publish, decision)
    }

    /// Decides whether the user may receive every topic that the filter matches. A shared subscription is checked by
    /// its filter, without `$share/<name>/`. An invalid filter is denied.
    pub fn may_subscribe(&self, client_id: &str, filter: &str, qos: QoS) -> Decision {
        let asked = MqttStr::new(filter).ok().and_then(|text| Subscription::new(&text).ok());
        let decision = asked.map_or(Decision::NoMatch, |asked| {
            self.decide(|rules| rules.decide_subscribe(self.identity(client_id), &asked.filter, qos))
        });
        self.count(Action::Subscribe, decision)
    }

    /// Returns whether the user may receive some of the topics that the filter matches; `false` for a shared
    /// subscription. It is not counted as a check.
    pub fn may_subscribe_in_part(&self, client_id: &str, filter: &MqttStr, qos: QoS) -> bool {
        let filter = Filter::new(filter.clone());
        filter.is_ok_and(|filter| self.rules.may_subscribe_in_part(self.identity(client_id), &filter, qos, self.veto()))
    }

    /// Returns whether the user may receive messages of the topic, at whatever QoS. It is not counted as a check.
    pub fn may_receive(&self, client_id: &str, topic: &MqttStr) -> bool {
        let filter = Filter::new(topic.clone());
        filter.is_ok_and(|filter| {
            self.decide(|rules| rules.decide_subscribe(self.identity(client_id), &filter, QoS::AtMostOnce)).is_allowed()
        })
    }

    /// Returns the decision of the rules. What the client's own list denies, a group can neither allow nor ignore.
    fn decide(&self, ask: impl Fn(&Rules) -> Decision) -> Decision {
        let decision = ask(&self.rules);
        let (Some(Veto { denies, from }), Some(Granted { own, .. })) = (self.veto(), &self.granted) else {
            return decision;
        };
        let is_lenient = match decision {
            Decision::Allowed(position) => position >= from,
            _ => self.rules.on_denial(decision) == Some(OnDenial::Ignore) && !ask(own).is_allowed(),
        };
        if is_lenient && ask(denies) != Decision::NoMatch { Decision::NoMatch } else { decision }
    }

    /// Returns the deny rules of the client's own list, if it has groups.
    fn veto(&self) -> Option<Veto<'_>> {
        let Granted { grant, own, .. } = self.granted.as_ref()?;
        Some(Veto { denies: &grant.membership.as_ref()?.denies, from: own.len() })
    }

    fn identity<'a>(&'a self, client_id: &'a str) -> Identity<'a> {
        Identity { username: &self.name, client_id }
    }

    fn count(&self, action: Action, decision: Decision) -> Decision {
        self.observer.decided(action, decision);
        decision
    }
}

/// Compiles the rules of a user.
///
/// # Errors
/// Returns a sentence about the first rule that cannot be enforced.
pub(super) fn compile_rules(user: &User) -> Result<Rules, String> {
    let rules = user.rules.iter().map(Parts::new).collect::<Result<Vec<_>, _>>()?;
    Rules::compile(rules.iter().map(Parts::borrow)).map_err(|error| error.to_string())
}

/// A rule of the document, converted to the types of the core.
struct Parts<'a> {
    rule: &'a contract::Rule,
    actions: Vec<Action>,
    max_qos: Option<QoS>,
}

impl<'a> Parts<'a> {
    fn new(rule: &'a contract::Rule) -> Result<Self, String> {
        let actions = rule.actions.iter().map(|action| match action {
            contract::Action::Publish => Action::Publish,
            contract::Action::Subscribe => Action::Subscribe,
        });
        let max_qos = rule.max_qos.map(|qos| QoS::from_bits(qos).ok_or("maxQos must be 0, 1 or 2")).transpose()?;
        Ok(Self { rule, actions: actions.collect(), max_qos })
    }

    fn borrow(&self) -> RuleParts<'_> {
        RuleParts {
            effect: match self.rule.effect {
                contract::Effect::Allow => Effect::Allow,
                contract::Effect::Deny => Effect::Deny,
            },
            actions: &self.actions,
            topics: &self.rule.topics,
            max_qos: self.max_qos,
            retain: self.rule.retain,
            on_denial: self.rule.on_denial.map(|on_denial| match on_denial {
                contract::OnDenial::Ignore => OnDenial::Ignore,
                contract::OnDenial::Disconnect => OnDenial::Disconnect,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use covey_contract::access::Verifier;
    use proptest::prelude::*;

    use super::*;
    use crate::access::Failure;
    use crate::access::tests::{Counts, Disk, PEER, apply, document, login, user};

    #[tokio::test]
    async fn a_certificate_proves_its_user_and_no_other() {
        let (disk, [line, press, gate]) = (Disk::new(), ["line-7", "press", "gate"].map(CertificateName::dns));
        let certified =
            |name: &str, of: &CertificateName| user(name, Verifier::of_certificate(of.as_str().as_bytes()), "a");
        let mut users = vec![certified("line-7", &line), certified("press-1", &press), certified("press-2", &press)];
        users.insert(0, User::anonymous(vec![]));
        let access = disk.open_with(true);
        apply(&access, &document(1, users)).await;
        let enter = async |username: Option<&str>, password: Option<&[u8]>, names: &[CertificateName]| {
            let principal = access.authenticate(username, password, "c1", PEER, names).await;
            principal.map(|principal| principal.name().to_owned())
        };
        let [of_line, of_press, of_gate] = [[line], [press], [gate]];
        assert_eq!(enter(None, None, &of_line).await.as_deref(), Ok("line-7"));
        assert_eq!(enter(Some("line-7"), None, &of_line).await.as_deref(), Ok("line-7"));
        assert_eq!(enter(Some("press-2"), Some(b""), &of_press).await.as_deref(), Ok("press-2"));
        for (username, names) in [("press-1", &of_line), ("line-7", &of_gate), ("eve", &of_line)] {
            assert_eq!(enter(Some(username), None, names).await, Err(Failure::BadCredentials), "{username}");
        }
        assert_eq!(enter(Some(""), None, &of_press).await.as_deref(), Ok(""), "it could be either, so it is anonymous");
        let only_certificates = access.accepting(&[covey_contract::config::Credentials::X509]);
        let either = only_certificates.authenticate(Some(""), None, "c1", PEER, &of_press).await;
        assert_eq!(either.unwrap_err(), Failure::BadCredentials);
        assert_eq!(enter(None, None, &of_gate).await.as_deref(), Ok(""), "anonymous");
        assert_eq!(enter(Some("line-7"), Some(b"x"), &of_line).await, Err(Failure::BadCredentials));
        assert_eq!(login(&access, "line-7", "").await.unwrap_err(), Failure::BadCredentials);
        let only_passwords = access.accepting(&[covey_contract::config::Credentials::Password]);
        assert!(only_passwords.authenticate(None, None, "c1", PEER, &of_line).await.is_err(), "nor is it anonymous");
    }

    /// Texts that are valid in one field and invalid in another.
    fn any_text() -> impl Strategy<Value = String> {
        prop_oneof![
            Just("{username}".to_owned()),
            Just("$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$MTIzNDU2Nzg5MDEyMzQ1Ng".to_owned()),
            Just("AAAA".to_owned()),
            "[a-z/+#${}*=,\\x00é]{0,12}",
        ]
    }

    fn any_document() -> impl Strategy<Value = serde_json::Value> {
        let rule = (any_text(), any_text(), 0..5u8, any::<bool>()).prop_map(|(one, two, qos, deny)| {
            let effect = if deny { "Deny" } else { "Allow" };
            serde_json::json!({"effect": effect, "actions": ["Publish"], "topics": [one, two], "maxQos": qos})
        });
        let verifier = (any_text(), any_text(), 0..3u8).prop_map(|(one, two, kind)| match kind {
            0 => serde_json::json!({"hmacSha256": {"salt": one, "mac": two}}),
            1 => serde_json::json!({"argon2id": one}),
            _ => serde_json::json!({"imported": one}),
        });
        let user = (any_text(), any_text(), prop::collection::vec(rule, 0..3), prop::collection::vec(verifier, 0..3));
        let user = user.prop_map(|(name, pattern, rules, verifiers)| {
            serde_json::json!({"name": name, "clientIdPattern": pattern, "rules": rules, "verifiers": verifiers})
        });
        prop::collection::vec(user, 0..3)
            .prop_map(|users| serde_json::json!({"format": 1, "revision": 1, "users": users}))
    }

    proptest! {
        #[test]
        fn no_document_makes_the_broker_panic(document in any_document(), topic in any_text(), client_id in any_text()) {
            let observer: Arc<dyn Observer> = Arc::new(Counts::default());
            let parsed = Document::parse(document.to_string().as_bytes());
            let Ok(users) = parsed.and_then(|document| Users::compile(&document, None, &observer)) else { return Ok(()) };
            for principal in users.by_name.values() {
                principal.may_take(&client_id);
                principal.may_publish(&client_id, &topic, QoS::AtMostOnce, false);
                principal.may_subscribe(&client_id, &topic, QoS::AtMostOnce);
            }
        }
    }
}
