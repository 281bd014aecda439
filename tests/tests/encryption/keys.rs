//! How an encryption key is parsed, and that nothing shows it.

use std::sync::Arc;

use idempotent_runtime::{
    ErrorKind, MemoryStore,
    store::{Encryption, EncryptionKey},
};
use idempotent_tests::log::Log;

use super::{
    replica::{Replica, builder, new_key, old_key},
    stores::AnyStore,
};

/// The byte of the key in these tests is `0x7a`, which is 122 or `z`.
#[track_caller]
fn assert_no_key(text: &str) {
    for part in ["7a7a7a7a7a", "7a, 7a", "122, 122", "zzzz"] {
        assert!(!text.to_lowercase().contains(part), "{text}");
    }
}

#[test]
fn a_malformed_key_is_an_error_that_does_not_quote_it() {
    let short = "7a".repeat(31);
    let malformed = ["", "7", "7a7", "7a7a", "7g", "é"].map(|end| format!("{short}{end}"));
    for text in malformed.into_iter().chain([String::new(), "z".repeat(32)]) {
        let error = text.parse::<EncryptionKey>().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Configuration);
        assert_no_key(&format!("{error} {error:?}"));
    }
}

#[tokio::test]
async fn a_parsed_key_decrypts_what_its_bytes_have_encrypted_also_among_other_keys() {
    let store: AnyStore = Arc::new(MemoryStore::new());
    let encryption = Encryption::new(EncryptionKey::from_bytes([0x7a; 32]));
    Replica::new(&store, Some(encryption))
        .complete("/plain", "tea")
        .await;
    for digits in ["7a", "7A"] {
        let encryption = Encryption::new(new_key())
            .also_decrypt_with(digits.repeat(32).parse().unwrap())
            .also_decrypt_with(old_key());
        let replica = Replica::new(&store, Some(encryption));
        replica.send("/plain", "tea").await.assert_replayed(201);
    }
}

#[tokio::test]
async fn no_debug_output_log_line_or_error_shows_a_key() {
    let (log, _guard) = Log::begin();
    let store: AnyStore = Arc::new(MemoryStore::new());
    let id = Replica::encrypting(&store).complete("/plain", "tea").await;
    let key = || EncryptionKey::from_bytes([0x7a; 32]);
    let encryption = Encryption::new(key()).also_decrypt_with(key());
    assert_no_key(&format!("{:?} {encryption:?}", key()));
    let builder = builder(&store, Some(encryption));
    assert_no_key(&format!("{builder:?}"));

    let replica = Replica::build(builder);
    replica.complete("/order", "tea").await;
    let rejected = replica.send("/plain", "tea").await;
    let error = replica.runtime.operator().find(id).await.unwrap_err();
    assert_no_key(&format!(
        "{:?} {rejected:?} {error} {error:?}",
        replica.runtime
    ));
    let lines = log.with("").join("\n");
    assert!(lines.contains("crypt"), "{lines}");
    assert_no_key(&lines);
}
