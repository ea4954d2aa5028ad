//! The keys that verify tokens.
//!
//! Invariant: which algorithms a key may verify follows from the key and never from the token. So nobody can sign with a public
//! key as the secret of an HMAC, and there is no key for tokens without a signature.

use std::io::ErrorKind;
use std::path::Path;

use covey_contract::names::{JWT_KEY_SET, JWT_PUBLIC_KEY, JWT_SECRET};
use jsonwebtoken::jwk::{Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Header, Validation, decode};
use serde_json::{Map, Value};
use zeroize::Zeroizing;

/// Most keys. A token without the id of its key is tried with each.
pub(super) const MOST: usize = 16;
/// Most bytes of the encoded header of a token, which is parsed again for each key. A chain of certificates fits.
const MAX_HEADER_BYTES: usize = 8 << 10;
/// Algorithms with a shared secret, and the bytes that it must have (RFC 7518, 3.2).
const HMAC: [(Algorithm, usize); 3] = [(Algorithm::HS256, 32), (Algorithm::HS384, 48), (Algorithm::HS512, 64)];

/// Content of the files with keys; empty for a file that does not exist.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Files {
    set: Zeroizing<Vec<u8>>,
    public: Zeroizing<Vec<u8>>,
    secret: Zeroizing<Vec<u8>>,
}

/// A key that verifies tokens.
pub(super) struct Key {
    /// Id by which tokens name it; `None` if it has none.
    id: Option<String>,
    verifier: DecodingKey,
    algorithms: Vec<Algorithm>,
}

impl Key {
    /// Returns whether it has the algorithm and the key id that a token names.
    pub(super) fn fits(&self, header: &Header) -> bool {
        self.algorithms.contains(&header.alg) && (header.kid.is_none() || self.id.is_none() || header.kid == self.id)
    }
}

impl Files {
    /// # Errors
    /// Returns a sentence if a file cannot be read.
    pub(super) fn read(folder: &Path) -> Result<Self, String> {
        let read = |file: &str| match std::fs::read(folder.join(file)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Zeroizing::default()),
            read => read.map(Zeroizing::new).map_err(|error| format!("failed to read {file}: {error}")),
        };
        Ok(Self { set: read(JWT_KEY_SET)?, public: read(JWT_PUBLIC_KEY)?, secret: read(JWT_SECRET)? })
    }

    /// Returns the keys of all files.
    ///
    /// # Errors
    /// Returns a sentence if there is none, or one cannot be used.
    pub(super) fn keys(&self) -> Result<Vec<Key>, String> {
        let mut keys = if self.set.is_empty() { vec![] } else { of_set(&self.set)? };
        if !self.public.is_empty() {
            keys.push(of_pem(&self.public)?);
        }
        if !self.secret.is_empty() {
            keys.push(of_secret(&self.secret)?);
        }
        match keys.len() {
            0 => Err(format!("the Secret has no key in {JWT_KEY_SET}, {JWT_PUBLIC_KEY} or {JWT_SECRET}")),
            1..=MOST => Ok(keys),
            many => Err(format!("there are {many} keys, and at most {MOST} can be used")),
        }
    }
}

pub(super) fn of_set(json: &[u8]) -> Result<Vec<Key>, String> {
    let set: JwkSet = serde_json::from_slice(json).map_err(|error| format!("{JWT_KEY_SET} is no key set: {error}"))?;
    Ok(set.keys.iter().filter_map(of_jwk).collect())
}

/// Returns a key of a set. `None` if it signs no tokens, or is a secret: a set is public.
fn of_jwk(jwk: &Jwk) -> Option<Key> {
    if jwk.common.public_key_use.as_ref().is_some_and(|purpose| *purpose != PublicKeyUse::Signature) {
        return None;
    }
    let key = DecodingKey::from_jwk(jwk).ok()?;
    let family = key.family();
    let algorithms = match jwk.common.key_algorithm {
        Some(algorithm) => vec![Algorithm::try_from(algorithm).ok()?],
        None => family.algorithms().to_vec(),
    };
    let is_public = family != AlgorithmFamily::Hmac && algorithms.iter().all(|algorithm| algorithm.family() == family);
    is_public.then(|| Key { id: jwk.common.key_id.clone(), verifier: key, algorithms })
}

fn of_pem(pem: &[u8]) -> Result<Key, String> {
    // The readers accept certificates and some private keys as well, and do not verify with them.
    let is_public = String::from_utf8_lossy(pem).contains("PUBLIC KEY-----");
    let read = DecodingKey::from_rsa_pem(pem).or_else(|_| DecodingKey::from_ec_pem(pem));
    let key = read.or_else(|_| DecodingKey::from_ed_pem(pem)).ok().filter(|_| is_public);
    let key = key.ok_or_else(|| format!("{JWT_PUBLIC_KEY} has no public key of RSA, ECDSA or Ed25519 as PEM"))?;
    Ok(Key { id: None, algorithms: key.family().algorithms().to_vec(), verifier: key })
}

fn of_secret(secret: &[u8]) -> Result<Key, String> {
    if secret.starts_with(b"-----BEGIN") {
        return Err(format!("{JWT_SECRET} is a PEM file: put a public key into {JWT_PUBLIC_KEY}"));
    }
    let long_enough = HMAC.iter().filter(|(_, bytes)| secret.len() >= *bytes);
    let algorithms: Vec<Algorithm> = long_enough.map(|(algorithm, _)| *algorithm).collect();
    if algorithms.is_empty() {
        return Err(format!("{JWT_SECRET} has fewer than 32 bytes, so that it could be guessed from a token"));
    }
    Ok(Key { id: None, verifier: DecodingKey::from_secret(secret), algorithms })
}

/// Returns the claims of a token that one of the keys has signed and that `validation` accepts.
///
/// # Errors
/// Returns a sentence that says why there are none.
pub(super) fn verify(
    keys: &[Key],
    token: &[u8],
    header: &Header,
    validation: &Validation,
) -> Result<Map<String, Value>, String> {
    if !token.iter().take(MAX_HEADER_BYTES + 1).any(|byte| *byte == b'.') {
        return Err(format!("its header has more than {MAX_HEADER_BYTES} bytes"));
    }
    if header.crit.is_some() {
        return Err("it has a critical header, which brokers do not know (RFC 7515, 4.1.11)".to_owned());
    }
    let mut problem = "there is no key with its algorithm and key id".to_owned();
    for key in keys.iter().filter(|key| key.fits(header)) {
        let validation = Validation { algorithms: key.algorithms.clone(), ..validation.clone() };
        match decode(token, &key.verifier, &validation) {
            Ok(decoded) => return Ok(decoded.claims),
            Err(error) => problem = error.to_string(),
        }
    }
    Err(problem)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use jsonwebtoken::{EncodingKey, decode_header, encode};
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256};
    use serde_json::json;

    use super::*;

    const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";

    fn files(set: &str, public: &str, secret: &[u8]) -> Files {
        Files {
            set: set.as_bytes().to_vec().into(),
            public: public.as_bytes().to_vec().into(),
            secret: secret.to_vec().into(),
        }
    }

    fn is_right(keys: &[Key], header: &Header, key: &EncodingKey) -> bool {
        let token = encode(header, &json!({"exp": 4_000_000_000_u64}), key).unwrap();
        let header = decode_header(&token).unwrap();
        verify(keys, token.as_bytes(), &header, &Validation::default()).is_ok()
    }

    #[test]
    fn a_token_with_a_large_header_is_refused() {
        let (keys, key) = ([of_secret(SECRET).unwrap()], EncodingKey::from_secret(SECRET));
        let header = |bytes| Header { cty: Some("x".repeat(bytes)), ..Header::default() };
        assert!(is_right(&keys, &header(5000), &key));
        assert!(!is_right(&keys, &header(7000), &key));
    }

    /// Returns a new key that signs with this algorithm, and each way to mount what verifies it.
    fn key_for(algorithm: Algorithm) -> (EncodingKey, Vec<Files>) {
        type Read = fn(&[u8]) -> jsonwebtoken::errors::Result<EncodingKey>;
        let (kind, read): (_, Read) = match algorithm {
            Algorithm::HS256 => {
                let secret: [u8; 64] = rand::random();
                return (EncodingKey::from_secret(&secret), vec![files("", "", &secret)]);
            }
            Algorithm::ES256 => (&PKCS_ECDSA_P256_SHA256, EncodingKey::from_ec_pem),
            Algorithm::ES384 => (&PKCS_ECDSA_P384_SHA384, EncodingKey::from_ec_pem),
            Algorithm::EdDSA => (&PKCS_ED25519, EncodingKey::from_ed_pem),
            _ => (&PKCS_RSA_SHA256, EncodingKey::from_rsa_pem),
        };
        let pair = KeyPair::generate_for(kind).unwrap();
        let key = read(pair.serialize_pem().as_bytes()).unwrap();
        let jwk = if algorithm == Algorithm::EdDSA {
            json!({"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(pair.public_key_raw())})
        } else {
            let mut jwk = Jwk::from_encoding_key(&key, algorithm).unwrap();
            jwk.common.key_algorithm = None;
            json!(jwk)
        };
        (key, vec![files("", &pair.public_key_pem(), b""), files(&json!({"keys": [jwk]}).to_string(), "", b"")])
    }

    #[test]
    fn every_algorithm_verifies_with_its_own_key_and_with_no_other() {
        use Algorithm::{ES256, ES384, EdDSA, HS256, HS384, HS512, PS256, PS384, PS512, RS256, RS384, RS512};
        let kinds: [&[Algorithm]; 5] =
            [&[HS256, HS384, HS512], &[RS256, RS384, RS512, PS256, PS384, PS512], &[ES256], &[ES384], &[EdDSA]];
        let all: Vec<_> = kinds.iter().chain(&kinds).map(|algorithms| (algorithms, key_for(algorithms[0]))).collect();
        for (signer, (algorithms, (key, _))) in all.iter().enumerate().take(kinds.len()) {
            for (verifier, (_, (_, mounts))) in all.iter().enumerate() {
                for (mount, algorithm) in mounts.iter().flat_map(|mount| algorithms.iter().map(move |one| (mount, one)))
                {
                    let verified = is_right(&mount.keys().unwrap(), &Header::new(*algorithm), key);
                    assert_eq!(verified, signer == verifier, "{algorithm:?} with key {verifier}");
                }
            }
        }
    }

    #[test]
    fn a_public_key_is_no_secret() {
        let pair = KeyPair::generate().unwrap();
        let (pem, own) = (pair.public_key_pem(), EncodingKey::from_ec_der(&pair.serialize_der()));
        let keys = files("", &pem, b"").keys().unwrap();
        assert!(is_right(&keys, &Header::new(Algorithm::ES256), &own));
        for secret in [pem.as_bytes(), pair.public_key_raw()] {
            assert!(!is_right(&keys, &Header::new(Algorithm::HS256), &EncodingKey::from_secret(secret)));
        }
        assert!(files("", "", pem.as_bytes()).keys().is_err());
        assert!(files("", &pair.serialize_pem(), b"").keys().is_err(), "a private key");
    }

    #[test]
    fn a_secret_verifies_with_hashes_that_are_not_longer() {
        let (keys, own) = (files("", "", SECRET).keys().unwrap(), EncodingKey::from_secret(SECRET));
        assert!(is_right(&keys, &Header::new(Algorithm::HS256), &own));
        assert!(!is_right(&keys, &Header::new(Algorithm::HS512), &own));
        assert!(!is_right(&keys, &Header::new(Algorithm::HS256), &EncodingKey::from_secret(b"another")));
        assert!(files("", "", &SECRET[..31]).keys().is_err());
    }

    #[test]
    fn a_key_of_a_set_is_found_by_its_id_and_a_secret_in_it_is_left_out() {
        let pairs = [KeyPair::generate().unwrap(), KeyPair::generate().unwrap()];
        let own = pairs.each_ref().map(|pair| EncodingKey::from_ec_der(&pair.serialize_der()));
        let mut set = JwkSet { keys: vec![] };
        for (id, key) in ["one", "two"].iter().zip(&own) {
            let mut jwk = Jwk::from_encoding_key(key, Algorithm::ES256).unwrap();
            jwk.common.key_id = Some((*id).to_owned());
            set.keys.push(jwk);
        }
        let shared = EncodingKey::from_secret(SECRET);
        set.keys.push(Jwk::from_encoding_key(&shared, Algorithm::HS256).unwrap());
        let keys = files(&serde_json::to_string(&set).unwrap(), "", b"").keys().unwrap();
        assert_eq!(keys.len(), 2);
        let named = |id: Option<&str>| Header { kid: id.map(str::to_owned), ..Header::new(Algorithm::ES256) };
        assert!(is_right(&keys, &named(Some("two")), &own[1]) && is_right(&keys, &named(None), &own[1]));
        assert!(!is_right(&keys, &named(Some("one")), &own[1]) && !is_right(&keys, &named(Some("three")), &own[1]));
        assert!(!is_right(&keys, &Header::new(Algorithm::HS256), &shared));
    }
}
