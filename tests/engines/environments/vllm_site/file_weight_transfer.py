"""The weight transfer backend `file`, which stands in for NCCL on a CPU."""

from dataclasses import dataclass

from safetensors.torch import load_file
from vllm.distributed.weight_transfer import WeightTransferEngineFactory, base
from vllm.model_executor.model_loader import reload


class WorkerExtension:
    """Naming this class in `--worker-extension-cls` makes the worker import the backend."""


@dataclass
class FileUpdateInfo(base.WeightTransferUpdateInfo):
    path: str


class FileTransferEngine(base.WeightTransferEngine):
    init_info_cls = base.WeightTransferInitInfo
    update_info_cls = FileUpdateInfo

    def init_transfer_engine(self, init_info: base.WeightTransferInitInfo) -> None:
        pass

    def start_weight_update(self) -> None:
        reload.start_reload(self.model)

    def receive_weights(self, update_info: FileUpdateInfo) -> None:
        self.model.load_weights(load_file(update_info.path).items())

    def finish_weight_update(self) -> None:
        reload.finish_reload(self.model, self.model_config, self.device)

    def shutdown(self) -> None:
        pass


WeightTransferEngineFactory.register_engine("file", FileTransferEngine)
