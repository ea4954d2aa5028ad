//! Reads a password file and an ACL file of Mosquitto, as `password_file` and `acl_file` name them in its
//! configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{bail, ensure};
use covey_contract::access::Action;
use covey_contract::access::password_hash::PasswordHash;
use covey_operator::user::credentials::PASSWORD_HASH;
use serde_json::json;

use super::rules::{Placeholders, Rule, unordered};
use super::{ACL, Notes, Target, USERS, User};

/// Placeholders of the patterns in an ACL file.
const PLACEHOLDERS: Placeholders = &[("%u", "{username}"), ("%c", "{clientId}")];

/// Arguments of `covey import mosquitto`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Password file, as mosquitto_passwd writes it.
    #[arg(long, value_name = "FILE")]
    passwords: PathBuf,
    /// ACL file. Without it the users get no rules, and may do nothing.
    #[arg(long, value_name = "FILE")]
    acl: Option<PathBuf>,
    #[command(flatten)]
    pub(super) target: Target,
}

/// Reads the files.
pub(super) fn read(arguments: &Arguments, notes: &mut Notes) -> anyhow::Result<Vec<User>> {
    let passwords = super::text(&arguments.passwords)?;
    let acl = arguments.acl.as_deref().map(super::text).transpose()?;
    users(&passwords, &acl.unwrap_or_default(), notes)
}

fn users(passwords: &str, acl: &str, notes: &mut Notes) -> anyhow::Result<Vec<User>> {
    let acl = Acl::parse(acl)?;
    let (mut users, mut names) = (Vec::new(), BTreeSet::new());
    let lines: Vec<(usize, &str)> = (1..).zip(passwords.lines()).collect();
    // Of several lines for a user the last one counts.
    for (line, text) in lines.into_iter().rev().filter(|(_, text)| !text.starts_with('#')) {
        let Some((name, hash)) = text.split_once(':') else { continue };
        let name = name.trim_ascii();
        if !names.insert(name) {
            notes.add(USERS, line, &format!("{name:?} is there again below: this line is left out"));
            continue;
        }
        let password = password(hash.trim_ascii()).map(|hash| (PASSWORD_HASH, hash.to_string()));
        users.push(User { line, name: name.to_owned(), password, rules: unordered(name, &acl.of(name), notes) });
    }
    users.reverse();
    let known: BTreeSet<&str> = users.iter().map(|user| user.name.as_str()).collect();
    for (name, rules) in acl.users.iter().filter(|(name, _)| !name.is_empty() && !known.contains(name.as_str())) {
        let line = rules.first().map_or(0, |rule| rule.line);
        notes.add(ACL, line, &format!("{name:?} has rules and no password: it is left out"));
    }
    if let Some(rule) = acl.users.get("").and_then(|rules| rules.first()) {
        let rules = unordered("", &acl.of(""), &mut Notes::default());
        let acl = json!({"acl": {"anonymous": true, "anonymousRules": rules}});
        let text =
            format!("clients without user name have rules. To admit them, add to the spec of the MqttCluster: {acl}");
        notes.add(ACL, rule.line, &text);
    }
    Ok(users)
}

/// Reads the hash of a password: `$6$` is salted SHA-512, `$7$` is PBKDF2 with the number of iterations.
fn password(hash: &str) -> Result<PasswordHash, String> {
    let fields: Vec<&str> = hash.split('$').collect();
    let text = match fields[..] {
        ["", "6", salt, hash] => format!("$sha512$salt=suffix${salt}${hash}"),
        ["", "7", iterations, salt, hash] => format!("$pbkdf2-sha512$i={iterations}${salt}${hash}"),
        _ => hash.to_owned(),
    };
    PasswordHash::imported(&text)
}

/// The rules of an ACL file.
#[derive(Debug, Default)]
struct Acl {
    /// Rules by user name. "" stands for clients without one.
    users: BTreeMap<String, Vec<Rule>>,
    /// Rules for all clients.
    patterns: Vec<Rule>,
}

impl Acl {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let mut acl = Self::default();
        let mut user = "";
        for (line, text) in (1..).zip(text.lines()).filter(|(_, text)| !text.starts_with('#')) {
            let text = text.trim_ascii();
            let (keyword, rest) = text.split_once(' ').unwrap_or((text, ""));
            match keyword {
                "" => {}
                "user" if !rest.trim_ascii().is_empty() => user = rest.trim_ascii(),
                "topic" => acl.users.entry(user.to_owned()).or_default().push(rule(line, rest, &[])?),
                "pattern" => acl.patterns.push(rule(line, rest, PLACEHOLDERS)?),
                _ => bail!("line {line} of the ACL file is none that Mosquitto accepts: {text:?}"),
            }
        }
        Ok(acl)
    }

    /// Returns the rules of a user in the order in which Mosquitto tries them: its own before the patterns, and of both
    /// those that deny first.
    fn of(&self, name: &str) -> Vec<&Rule> {
        let own = self.users.get(name).into_iter().flatten();
        // Mosquitto allows a client with such a name nothing by a pattern.
        let patterns = self.patterns.iter().filter(|rule| rule.is_deny || !name.contains(['+', '#']));
        let (first, second): (Vec<&Rule>, Vec<&Rule>) = own.partition(|rule| rule.is_deny);
        let (third, fourth): (Vec<&Rule>, Vec<&Rule>) = patterns.partition(|rule| rule.is_deny);
        [first, second, third, fourth].concat()
    }
}

/// Reads what follows `topic` or `pattern`.
fn rule(line: usize, text: &str, placeholders: Placeholders) -> anyhow::Result<Rule> {
    let text = text.trim_ascii();
    let (access, topic) = text.split_once(' ').unwrap_or(("readwrite", text));
    let topic = topic.trim_ascii();
    ensure!(!topic.is_empty(), "line {line} of the ACL file has no topic");
    let is_deny = access == "deny";
    let mut actions = match access {
        "read" => vec![Action::Subscribe],
        "write" => vec![Action::Publish],
        "readwrite" | "deny" => vec![Action::Publish, Action::Subscribe],
        _ => bail!("line {line} of the ACL file has an access other than read, write, readwrite and deny: {access:?}"),
    };
    // Whatever the rules, Mosquitto accepts no messages for these topics. An exception is the state of its bridges.
    if !is_deny && topic.starts_with("$SYS") {
        actions.retain(|action| *action != Action::Publish);
    }
    Ok(Rule { line, is_deny, actions, topic: topic.to_owned(), placeholders, ..Rule::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes of "open sesame" in the three formats, made with hashlib of Python and with libargon2.
    const PASSWORDS: &str = "# comment\n\
        old:$6$AAECAwQFBgcICQoL$oGl2r9FFfY00pngACtho38Fp45DoXSRZKMqxjcDyXas2L3pbZhcYkyQo//EYjPzdrT4V4WcZAo6oKezdKdpdhQ==\n\
        ann:$7$101$AAECAwQFBgcICQoL$xYDZRa0ktsuPF2wiCa+1DAhTrR9tSKs/65JqiBKzPXf4YQd5L5UbLYEBHCXCjbs5u4WRQ+InGJORYUR1mvm76Q==\n\
        new:$argon2id$v=19$m=47104,t=1,p=1$AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw$ot8p2GVhtlq+3+5kZ3XVWO6sR/Hb1b40RpHtei9ojQV9VAjKBsJ/DFyC+V9GddhbmetjfpYq0ID7wyfA1STyxw\n\
        plain:secret\n";

    fn imported(acl: &str) -> (Vec<User>, Vec<String>) {
        let mut notes = Notes::default();
        let users = users(PASSWORDS, acl, &mut notes).unwrap();
        (users, notes.lines().collect())
    }

    #[test]
    fn hashes_of_all_versions_come_over() {
        let (users, _) = imported("");
        let starts = ["$sha512$salt=suffix$AAEC", "$pbkdf2-sha512$i=101$AAEC", "$argon2id$v=19$m=47104,t=1,p=1$AAEC"];
        for (user, start) in users.iter().zip(starts) {
            let password = user.password.as_ref();
            assert!(
                password.is_ok_and(|(key, hash)| *key == "passwordHash" && hash.starts_with(start)),
                "{}",
                user.name
            );
        }
        assert_eq!((users.len(), users[0].line), (4, 2));
        assert!(users[3].password.is_err(), "it is no hash");
    }

    #[test]
    fn of_two_lines_for_a_user_the_last_one_counts() {
        let mut notes = Notes::default();
        let users = users("ann:old\nbob:x\nann:new\n", "", &mut notes).unwrap();
        let lines: Vec<(&str, usize)> = users.iter().map(|user| (user.name.as_str(), user.line)).collect();
        assert_eq!((lines, notes.lines().count()), (vec![("bob", 2), ("ann", 3)], 1));
    }

    #[test]
    fn a_name_with_a_space_outside_ascii_is_that_of_another_user() {
        let acl = "user ann\u{a0}\ntopic #\n";
        let users = users("ann:own\nann\u{a0}:other\n", acl, &mut Notes::default()).unwrap();
        let found: Vec<_> = users.iter().map(|user| (user.name.as_str(), user.rules.len())).collect();
        assert_eq!(found, [("ann", 0), ("ann\u{a0}", 1)]);
    }

    #[test]
    fn rules_are_tried_as_mosquitto_does_it() {
        let acl = "topic read $SYS/#\n\
            user ann\n\
            topic a/#\n\
            topic deny a/secret\n\
            topic readwrite $SYS/x\n\
            # comment\n\
            \n\
            pattern write dev/%u/up\n\
            pattern deny b/#\n\
            user bob\n\
            topic write with two words\n";
        let (users, notes) = imported(acl);
        let rules = |name: &str| {
            let user = users.iter().find(|user| user.name == name).unwrap();
            user.rules.iter().map(|rule| serde_json::to_string(rule).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(
            rules("ann"),
            [
                r#"{"deny":["Publish","Subscribe"],"topics":["a/secret"]}"#,
                r#"{"allow":["Publish"],"topics":["dev/{username}/up"]}"#,
                r#"{"allow":["Publish","Subscribe"],"topics":["a/#"]}"#,
                r#"{"allow":["Subscribe"],"topics":["$SYS/x"]}"#,
            ]
        );
        assert_eq!(rules("old"), [r#"{"allow":["Publish"],"topics":["dev/{username}/up"]}"#]);
        assert_eq!(notes.len(), 2, "{notes:?}");
        let anonymous = r#"{"acl":{"anonymous":true,"anonymousRules":[{"allow":["Subscribe"],"topics":["$SYS/#"]}]}}"#;
        assert!(notes[0].starts_with("acl:1: ") && notes[0].ends_with(anonymous), "{notes:?}");
        assert!(notes[1].starts_with("acl:11: \"bob\" has rules and no password"), "{notes:?}");
    }

    #[test]
    fn a_line_that_mosquitto_refuses_is_refused() {
        for bad in ["user", "topic", "topic all a b", "allow a"] {
            assert!(Acl::parse(bad).is_err(), "{bad}");
        }
    }
}
