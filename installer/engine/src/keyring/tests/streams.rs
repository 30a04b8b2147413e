//! Large things sealed: they come back as they were, or not at all.

use serde_json::json;

use super::resting::Place;
use super::*;

const PIECE: usize = 64 * 1024;

fn sealed(place: &Place, bytes: &[u8]) -> Vec<u8> {
    let path = place.path();
    let about = json!({ "name": "x", "size": bytes.len() });
    let mut sealer = Sealer::begin(&place.file(), about, &rng(), (&path, Vec::new())).expect("a sealer");
    for part in bytes.chunks(10_007) {
        sealer.write(part).expect("sealed");
    }
    sealer.finish().expect("whole")
}

fn opened(place: &Place, file: &[u8]) -> Result<Vec<u8>, SealedError> {
    let path = place.path();
    let mut opener = Opener::begin(&place.file(), &path, file)?;
    let mut bytes = Vec::new();
    while let Some(piece) = opener.piece()? {
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes)
}

fn pattern(length: usize) -> Vec<u8> {
    (0..=250_u8).cycle().step_by(7).take(length).collect()
}

#[test]
fn what_was_sealed_comes_back_whatever_its_size() {
    let place = Place::new().made();
    for length in [0, 1, PIECE - 1, PIECE, PIECE + 1, 3 * PIECE, 3 * PIECE + 5] {
        let bytes = pattern(length);
        let file = sealed(&place, &bytes);
        assert_eq!(opened(&place, &file).expect("opened"), bytes, "{length}");
        let about = read_about(&place.path(), &mut file.as_slice()).expect("it says what it is");
        assert_eq!(about["size"], length);
        let text = file.windows(16).any(|window| bytes.len() > 100 && window == &bytes[40..56]);
        assert!(!text, "{length}: it is in the clear");
    }
}

#[test]
fn a_backup_with_any_byte_changed_or_missing_is_refused() {
    let place = Place::new().made();
    let file = sealed(&place, b"what must not be changed");
    for at in 0..file.len() {
        for bit in [1, 0x20, 0x80] {
            let mut bent = file.clone();
            bent[at] ^= bit;
            assert!(opened(&place, &bent).is_err(), "byte {at}, bit {bit}");
        }
        assert!(opened(&place, &file[..at]).is_err(), "cut at {at}");
    }
    let longer = [&file[..], b"x"].concat();
    assert!(opened(&place, &longer).is_err());
}

#[test]
fn pieces_cannot_be_moved_left_out_repeated_or_taken_from_another_file() {
    let place = Place::new().made();
    let (file, other) = (sealed(&place, &pattern(3 * PIECE)), sealed(&place, &pattern(3 * PIECE)));
    let begin = file.iter().position(|byte| *byte == b'\n').expect("a first line") + 1;
    let length = PIECE + 16;
    let piece =
        |file: &[u8], number: usize| file[begin + number * length..begin + (number + 1) * length].to_vec();
    let with = |pieces: &[Vec<u8>]| [vec![file[..begin].to_vec()], pieces.to_vec()].concat().concat();
    let (first, second, third) = (piece(&file, 0), piece(&file, 1), piece(&file, 2));
    assert_eq!(
        opened(&place, &with(&[first.clone(), second.clone(), third.clone()])).expect("whole").len(),
        3 * PIECE
    );
    assert!(opened(&place, &with(&[second.clone(), first.clone(), third.clone()])).is_err(), "moved");
    assert!(opened(&place, &with(&[first.clone(), third.clone()])).is_err(), "left out");
    assert!(opened(&place, &with(&[first.clone(), second.clone()])).is_err(), "cut between two pieces");
    assert!(
        opened(&place, &with(&[first.clone(), first.clone(), second.clone(), third.clone()])).is_err(),
        "repeated"
    );
    assert!(opened(&place, &with(&[first, piece(&other, 1), third])).is_err(), "another file's");
}

#[test]
fn another_key_opens_nothing() {
    let (place, stranger) = (Place::new().made(), Place::new().made());
    let file = sealed(&place, b"secret");
    let error = opened(&stranger, &file).expect_err("another key");
    assert!(matches!(error, SealedError::OtherKey { .. }), "{error:?}");
    let error = opened(&place, b"something else\n").expect_err("no backup");
    assert!(matches!(error, SealedError::NotOne { .. }), "{error:?}");
    let newer =
        String::from_utf8_lossy(&file).replace("\"format_version\":1", "\"format_version\":2").into_bytes();
    let error = opened(&place, &newer).expect_err("another format");
    assert!(matches!(error, SealedError::Newer { found: 2, .. }), "{error:?}");
}
