"""Stores a worker's tensors and runs operations on them, taking encoded requests and returning encoded responses.

For simulated or mock data only: any client that can send requests can read every stored tensor. `guards` prevents the
known PyTorch crashes, but PyTorch has many kernels. A node that serves untrusted clients must therefore run each
client's store in a separate process.
"""

import torch

from p2pfl.errors import ProtocolError
from p2pfl.grid.remote.messages import (
    Buffer,
    TemplateCall,
    TensorValue,
    WorkerResponse,
    decode_request,
    decode_tensor,
    encode,
    encode_tensor,
)
from p2pfl.grid.remote.prepared_operations import PreparedOperation, TensorType, result_tensors, tensor_type

_MAX_TENSORS = 1 << 18
MAX_TEMPLATES = 1 << 12


class TensorStore:
    """A worker's collection of tensors, indexed by ID, on which it runs the requested operations."""

    def __init__(self, name: str, *, max_bytes: int = 4 << 30) -> None:
        """Create an empty tensor store.

        Args:
            name: The worker's name, used in error messages.
            max_bytes: The limit on the total size of all tensors. An operation whose result would exceed it is rejected
                before it runs. Temporary memory used by an operation is not counted.
        """
        self.name = name
        self.max_bytes = max_bytes
        self.used_bytes = 0
        self._tensors: dict[int, tuple[torch.Tensor, TensorType]] = {}
        self._failed_ids: set[int] = set()  # IDs of results that failed operations did not produce
        self._operations: dict[int, PreparedOperation] = {}
        self._failure = ""

    def __len__(self) -> int:
        return len(self._tensors)

    def handle_request(self, message: Buffer) -> bytes:
        """Process an encoded request and return the encoded response, which is empty if no tensor was requested.

        A failed operation is reported by name in the next response. Operations that depend on its result are skipped,
        and the tensors that they would modify are left unchanged.

        Raises:
            ProtocolError: The request is one that a correct client never sends.
        """
        request = decode_request(message)
        for value in request.values:
            self._receive_tensor(value)
        for template in request.templates:
            if len(self._operations) >= MAX_TEMPLATES and template.number not in self._operations:
                raise ProtocolError("too many forms", str(MAX_TEMPLATES))
            self._operations[template.number] = PreparedOperation(template)
        with torch.no_grad():
            for call in request.calls:
                self._run_call(call)
        response = self._encode_response(request.asked) if request.asked else b""
        for id in request.freed:
            self._free(id)
        return response

    def _receive_tensor(self, value: TensorValue) -> None:
        try:
            self._check_capacity(value.numbers.nbytes)
        except ValueError as error:
            self._record_failure("send", error, (value.id,))
            return
        tensor = decode_tensor(value)
        self._add_tensor(value.id, tensor, tensor_type(tensor))

    def _run_call(self, call: TemplateCall) -> None:
        """Run an operation on stored tensors and store its results.

        An invalid call raises `ProtocolError`. A failure of the operation itself is recorded instead.
        """
        operation = self._operations.get(call.template)
        if operation is None:
            raise ProtocolError("unknown form", str(call.template))
        if (
            len(call.inputs) != operation.num_tensors
            or len(call.numbers) != operation.num_floats
            or not operation.num_tensors
        ):
            raise ProtocolError("wrong call", operation.name)
        entries = [self._tensors.get(id) for id in call.inputs]
        if None in entries:
            self._skip_call(call)
            return

        tensors, input_types = zip(*entries, strict=True)
        try:
            result_types, _ = operation.infer_results(input_types, call.numbers)
            if not operation.is_in_place:
                if len(result_types) != len(call.outputs):
                    raise ProtocolError("wrong call", operation.name)
                self._check_capacity(sum(result_type.bytes for result_type in result_types if result_type is not None))
            if not operation.meets_preconditions(tensors):
                raise ValueError("the arguments are incompatible with each other")
            result = operation(tensors, call.numbers)
        except ProtocolError:
            raise
        except Exception as error:  # PyTorch infers shapes in Python code, which can raise any exception
            self._record_failure(operation.name, error, call.outputs)
            return

        if operation.is_in_place:
            return
        for id, tensor, result_type in zip(call.outputs, result_tensors(result), result_types, strict=True):
            if id and tensor is not None and result_type is not None:
                self._add_tensor(id, tensor.zero_() if operation.is_uninitialized else tensor, result_type)

    def _skip_call(self, call: TemplateCall) -> None:
        for id in call.inputs:
            if id not in self._tensors and id not in self._failed_ids:
                raise ProtocolError("unknown tensor", str(id))
        self._mark_failed(call.outputs)

    def _record_failure(self, name: str, error: Exception, ids: tuple[int, ...]) -> None:
        reason = str(error).strip().partition("\n")[0]
        self._failure = self._failure or f"{name} failed on worker {self.name}: {reason}"
        self._mark_failed(ids)

    def _mark_failed(self, ids: tuple[int, ...]) -> None:
        if len(self._failed_ids) + len(ids) > _MAX_TENSORS:
            raise ProtocolError("too many tensors", str(_MAX_TENSORS))
        self._failed_ids.update(id for id in ids if id)

    def _encode_response(self, requested_ids: tuple[int, ...]) -> bytes:
        for id in requested_ids:
            if id not in self._tensors and id not in self._failed_ids:
                raise ProtocolError("unknown tensor", str(id))
        failure, self._failure = self._failure, ""
        if not failure and any(id in self._failed_ids for id in requested_ids):
            failure = (
                f"this tensor does not exist on worker {self.name}, because an earlier operation failed. That error "
                "has already been reported."
            )
        if failure:
            return encode(WorkerResponse(failure=failure))
        return encode(WorkerResponse(tuple(encode_tensor(id, self._tensors[id][0]) for id in requested_ids)))

    def _check_capacity(self, extra_bytes: int) -> None:
        if self.used_bytes + extra_bytes > self.max_bytes:
            raise ValueError(
                f"the tensors would take {(self.used_bytes + extra_bytes) / 1e9:.3g} GB, which exceeds the worker's "
                f"limit of {self.max_bytes / 1e9:.3g} GB"
            )

    def _add_tensor(self, id: int, tensor: torch.Tensor, stored_type: TensorType) -> None:
        if not id or id in self._tensors or id in self._failed_ids:
            raise ProtocolError("id used twice", str(id))
        if len(self._tensors) >= _MAX_TENSORS:
            raise ProtocolError("too many tensors", str(_MAX_TENSORS))
        self._tensors[id] = tensor, stored_type
        self.used_bytes += stored_type.bytes

    def _free(self, id: int) -> None:
        entry = self._tensors.pop(id, None)
        if entry is not None:
            self.used_bytes -= entry[1].bytes
        elif id in self._failed_ids:
            self._failed_ids.remove(id)
        else:
            raise ProtocolError("unknown tensor", str(id))
