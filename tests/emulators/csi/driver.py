"""driver.py KUBECONFIG NODE /proc/PID/root: a CSI driver for one node, with its provisioner and snapshot controller.

Volumes and snapshots are directories in the node's /srv/csi. A snapshot is cut at once, but is not ready while the file
/srv/csi/uploading exists. The script exits when its standard input closes.
"""

import base64
import json
import re
import select
import shutil
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from node import DRIVER, STORAGE, serve

GROUP = "snapshot.storage.k8s.io"
SNAPSHOTS = f"/apis/{GROUP}/v1"
VOLUMES = "/api/v1/persistentvolumes"

kubeconfig = dict(re.findall(r'([\w-]+): "?([^"\s]+)', Path(sys.argv[1]).read_text()))
node, root = sys.argv[2], Path(sys.argv[3])
storage = Path(f"{root}{STORAGE}")


def connect():
    def pem(name):
        return base64.b64decode(kubeconfig[f"{name}-data"]).decode()

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.load_verify_locations(cadata=pem("certificate-authority"))
    with tempfile.NamedTemporaryFile("w") as identity:
        print(pem("client-certificate"), pem("client-key"), sep="\n", file=identity, flush=True)
        tls.load_cert_chain(identity.name)
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))


def api(path, method="GET", body=None):
    headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"}
    request = urllib.request.Request(kubeconfig["server"] + path, body and json.dumps(body).encode(), headers, method=method)
    with client.open(request, timeout=30) as response:
        return json.load(response)


def copy(source, target):
    subprocess.run(["cp", "-aT", source, target], check=True)


def files_of(snapshot):
    return storage / f"snapshot-{snapshot['metadata']['uid']}"


def reconcile_snapshot(snapshot):
    metadata, spec = snapshot["metadata"], snapshot["spec"]
    namespace = f"namespaces/{metadata['namespace']}"
    path = f"{SNAPSHOTS}/{namespace}/volumesnapshots/{metadata['name']}"
    snapshot_class = api(f"{SNAPSHOTS}/volumesnapshotclasses/{spec['volumeSnapshotClassName']}")

    if "deletionTimestamp" in metadata:
        if snapshot_class["deletionPolicy"] == "Delete":
            shutil.rmtree(files_of(snapshot), ignore_errors=True)
        api(path, "PATCH", {"metadata": {"finalizers": None}})
    elif "status" not in snapshot:
        api(path, "PATCH", {"metadata": {"finalizers": [f"{DRIVER}/snapshot"]}})
        claim = api(f"/api/v1/{namespace}/persistentvolumeclaims/{spec['source']['persistentVolumeClaimName']}")
        # As in a cloud, no two snapshots have the same instant.
        time.sleep(0.3)
        copy(storage / claim["spec"]["volumeName"], files_of(snapshot))

        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        status = {"creationTime": now, "readyToUse": False, "restoreSize": claim["status"]["capacity"]["storage"]}
        api(f"{path}/status", "PATCH", {"status": status})
    elif not snapshot["status"]["readyToUse"] and not (storage / "uploading").exists():
        api(f"{path}/status", "PATCH", {"status": {"readyToUse": True}})


def provision(claim):
    metadata, spec = claim["metadata"], claim["spec"]
    name = f"pvc-{metadata['uid']}"
    is_ours = metadata.get("annotations", {}).get("volume.kubernetes.io/storage-provisioner") == DRIVER
    if not is_ours or "volumeName" in spec or api(f"{VOLUMES}?fieldSelector=metadata.name={name}")["items"]:
        return

    if source := spec.get("dataSource"):
        assert (source["apiGroup"], source["kind"]) == (GROUP, "VolumeSnapshot"), source
        snapshot = api(f"{SNAPSHOTS}/namespaces/{metadata['namespace']}/volumesnapshots/{source['name']}")
        if not snapshot.get("status", {}).get("readyToUse"):
            return
        assert spec["resources"]["requests"]["storage"] == snapshot["status"]["restoreSize"], spec
        copy(files_of(snapshot), storage / name)
    else:
        (storage / name).mkdir(exist_ok=True)
        (storage / name).chmod(0o777)

    storage_class = api(f"/apis/storage.k8s.io/v1/storageclasses/{spec['storageClassName']}")
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    volume = {
        "metadata": {"name": name, "labels": {"driver": DRIVER}, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}},
        "spec": {
            "accessModes": spec["accessModes"],
            "capacity": spec["resources"]["requests"],
            "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
            "csi": {"driver": DRIVER, "volumeHandle": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
            "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
            "storageClassName": spec["storageClassName"],
        },
    }
    api(VOLUMES, "POST", volume)


def reclaim(volume):
    name = volume["metadata"]["name"]
    if volume["status"]["phase"] == "Released" and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
        shutil.rmtree(storage / name, ignore_errors=True)
        api(f"{VOLUMES}/{name}", "DELETE")


client = connect()
storage.mkdir(parents=True, exist_ok=True)
server = serve(node, root)
controllers = {
    f"{SNAPSHOTS}/volumesnapshots": reconcile_snapshot,
    "/api/v1/persistentvolumeclaims": provision,
    f"{VOLUMES}?labelSelector=driver={DRIVER}": reclaim,
}
while not select.select([sys.stdin], [], [], 0.5)[0]:
    for collection, reconcile in controllers.items():
        try:
            for item in api(collection)["items"]:
                reconcile(item)
        except OSError as error:
            print(f"{DRIVER}: {reconcile.__name__}: {error}", file=sys.stderr)
server.stop(None).wait()
