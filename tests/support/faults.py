"""Faults in the backward pass of LoRA layers, which ``check_backend`` must find."""

from tsugi_kpool.ops.frozen import Dense
from tsugi_kpool.ops.lora import Engine


def change_layer_in_backward(monkeypatch, change):
    def backward(self, grad, x, h, layer, *others, plain=Engine.backward):
        return plain(self, grad, x, h, change(layer), *others)

    monkeypatch.setattr(Engine, "backward", backward)


def scale_weight_of_int8_backward(monkeypatch, factor):
    def change(layer):
        if layer.weight is None or layer.int8 == "off" or not len(layer.A[0]):
            return layer
        return layer._replace(weight=Dense(factor * layer.weight.tensor))

    change_layer_in_backward(monkeypatch, change)
