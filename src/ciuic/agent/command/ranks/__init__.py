"""The processes of a custom script: finding its real ranks, their exits, and saving on request."""
