"""The node plugin, which the real kubelet calls. It runs on this machine, and enters the node to mount.

The field numbers are those of the CSI specification's `csi.proto`, and of the kubelet's `pluginregistration/v1/api.proto`.
"""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

DRIVER = "csi.test"
STORAGE = "/srv/csi"
SOCKET = f"/var/lib/kubelet/plugins_registry/{DRIVER}.sock"


def decode(message):
    return {field.field_number: field.data for field in UnknownFieldSet(Empty.FromString(message))}


def encode(texts):
    """Encodes strings of under 128 bytes as the fields 1, 2 and so on."""
    return b"".join(bytes([number << 3 | 2, len(text)]) + text.encode() for number, text in enumerate(texts, 1))


def serve(node, root):
    def shell(script, *arguments):
        enter = ["nsenter", "--target", root.parent.name, "--mount", "--pid", "--root"]
        subprocess.run([*enter, "sh", "-ec", script, "sh", *arguments], check=True)
        return []

    def publish(request, _):
        source, target = f"{STORAGE}/{request[1].decode()}", request[4].decode()
        options = "bind,ro" if request.get(6) else "bind"
        return shell('mkdir -p "$2"; mountpoint -q "$2" || mount -o "$3" "$1" "$2"', source, target, options)

    def unpublish(request, _):
        return shell('if mountpoint -q "$1"; then umount "$1"; fi; rm -df "$1"', request[2].decode())

    def report(request, _):
        if not request.get(1):
            print(f"the kubelet refused {DRIVER}: {request}", flush=True)
        return []

    services = {
        "pluginregistration.Registration": {
            "GetInfo": lambda *_: ["CSIPlugin", DRIVER, SOCKET, "1.0.0"],
            "NotifyRegistrationStatus": report,
        },
        "csi.v1.Node": {
            "NodeGetInfo": lambda *_: [node],
            "NodeGetCapabilities": lambda *_: [],
            "NodePublishVolume": publish,
            "NodeUnpublishVolume": unpublish,
        },
    }
    server = grpc.server(ThreadPoolExecutor())
    for service, methods in services.items():
        handlers = {name: grpc.unary_unary_rpc_method_handler(call, decode, encode) for name, call in methods.items()}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, handlers)])

    server.add_insecure_port(f"unix:{root}{SOCKET}")
    server.start()
    return server
