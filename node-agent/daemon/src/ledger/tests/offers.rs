//! What came and could not be written down is tried again, since nobody brings it a second time.

use super::*;

#[test]
fn what_could_not_be_written_down_is_tried_again_until_it_is() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    let mut offers = Offers::default();
    let manifest = |generation| cluster.manifest("agents-1", generation, "demo");
    assert!(offers.take(manifest(1), (&mut book, &identity), Timestamp(0)).unwrap());
    assert_eq!(offers.wake(), None);

    // What stands in the way of a file's draft stands in the way of the file.
    let draft = crate::act::files::beside(&cluster.path());
    std::fs::create_dir(&draft).unwrap();
    let mut now = Timestamp(1_000);
    let mut signed = manifest(2);
    for _ in 0..3 {
        let taken = offers.take(signed, (&mut book, &identity), now);
        assert!(matches!(taken, Err(Refusal::Ledger(_))), "{taken:?}");
        assert_eq!((book.generation(), offers.due(now)), (1, None), "it goes on with what it has");
        now = offers.wake().unwrap();
        signed = offers.due(now).expect("it is tried again");
    }
    assert!(offers.take(manifest(3), (&mut book, &identity), now).is_err());
    assert!(!offers.take(manifest(1), (&mut book, &identity), now).unwrap(), "what is held is nothing new");
    std::fs::remove_dir(&draft).unwrap();
    signed = offers.due(now.plus(60_000)).expect("the newest is tried again");
    assert!(offers.take(signed, (&mut book, &identity), now).unwrap());
    assert_eq!((book.generation(), offers.wake()), (3, None));
}
