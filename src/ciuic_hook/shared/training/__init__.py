"""How the ranks of one training agree, and where it resumes."""
