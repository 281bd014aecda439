//! Decrypts entries for the checks of the histories, because the library has no public API for that.
//! Only the library writes these entries, so this module does not verify their tags.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use chacha20::{
    XChaCha20,
    cipher::{KeyIvInit as _, StreamCipher as _, StreamCipherSeek as _},
};
use idempotent_runtime::store::Entry;

pub(crate) const KEY: [u8; 32] = [7; 32];

const FINGERPRINT_BYTES: usize = 33;

/// The fingerprint of a claim or a journal stays hidden.
pub(crate) fn decrypt_entry(entry: Entry) -> Entry {
    match entry {
        Entry::Claim(_) => entry,
        Entry::Record { record, .. } => {
            let response = record.response().expect("an outer response");
            let body = response.body.as_ref().expect("a ciphertext");
            Entry::from_bytes(decrypt(body), Duration::ZERO).expect("a record")
        }
        Entry::Journal(mut journal) => {
            let lines: Vec<_> = journal
                .content
                .split(|byte| *byte == b'\n')
                .map(|line| BASE64_STANDARD.decode(line).expect("base64"))
                .map(|line| decrypt(&line).split_off(FINGERPRINT_BYTES))
                .collect();
            journal.content = lines.join(&b'\n').into();
            Entry::Journal(journal)
        }
    }
}

fn decrypt(encrypted: &[u8]) -> Vec<u8> {
    let (_format, rest) = encrypted.split_first().expect("a format");
    let (nonce, rest) = rest.split_first_chunk::<24>().expect("a nonce");
    let (ciphertext, _tag) = rest.split_last_chunk::<16>().expect("a tag");
    let mut cipher = XChaCha20::new(&KEY.into(), nonce.into());
    // The first block of the key stream belongs to the tag.
    cipher.seek(64);
    let mut plaintext = ciphertext.to_vec();
    cipher.apply_keystream(&mut plaintext);
    plaintext
}
