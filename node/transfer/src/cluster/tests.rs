mod frames;
mod members;
mod simulation;
mod votes;
