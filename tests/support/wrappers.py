"""Provides wrappers whose `state_dict` has other keys than the names of their tensors."""

from torch import nn


class Delegating(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, inputs):
        return self.inner(inputs)

    def state_dict(self, *arguments, **keywords):
        return self.inner.state_dict(*arguments, **keywords)


class DelegatingWithoutArguments(Delegating):
    def state_dict(self):
        return self.inner.state_dict()
