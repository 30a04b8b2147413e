//! Every view of a small cluster word by word, of an empty one, of a hostile one and of a large one.

mod conditions;
mod fixtures;
mod formatting;
mod golden;
mod hostile;
mod large;
mod progress;
mod timelines;
