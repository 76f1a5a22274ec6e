"""Structured output and thinking budgets: compiled grammars, and the tokens that they allow next."""
