//! What is planned, proven and carried out in simulated worlds, and the rules of the tree. In one program: each of its own would
//! take as long to link as all of them take to run.

mod availability;
mod batches;
mod boot;
mod charters;
mod crash_loops;
mod docs;
mod drain;
mod engine;
mod failures;
mod few;
mod forecasts;
mod ground;
mod held_up;
mod hunt;
mod keys;
mod kills;
mod lacks;
mod leaving;
mod members;
mod orphans;
mod plan;
mod proof;
mod recover;
mod refounding;
mod replacing;
mod restores;
mod rolling;
mod safety;
mod scripts;
mod succession;
mod vain;
mod waits;
mod written;
