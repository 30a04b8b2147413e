"""Makes moto behave like real AWS, including its failures, for the provider's tests."""
