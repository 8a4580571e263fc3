from .._errors import Error


class UnknownOutcome(Error):
    """A write may have been applied, or still may be. Repeat it only if that is harmless."""


class ConditionFailed(Error):
    """A condition of one of the caller's operations failed, so nothing was written.

    index is that operation's position, from 0. The SDK's exception is __cause__.
    """

    index = 0


def condition_failed(index: int) -> ConditionFailed:
    error = ConditionFailed(f"the condition of operation {index} failed")
    error.index = index
    return error


def unknown_outcome(write: str) -> UnknownOutcome:
    return UnknownOutcome(f"{write} may or may not have been applied: check its effect before you repeat it")
