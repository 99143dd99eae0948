"""The journal of a run: its events, their encoding, and the state replayed from them."""
