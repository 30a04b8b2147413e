# Writes image.tar, in the format of `docker save`. The image has BusyBox and the file /origin.
mkdir -p image/root/bin
cd image
cp "$(command -v busybox)" root/bin/busybox
ln -sf busybox root/bin/sh
echo "from the pushed image" >root/origin
tar -C root -cf layer.tar bin origin
digest=$(sha256sum layer.tar | cut -d' ' -f1)
echo '{"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"]},
  "rootfs": {"type": "layers", "diff_ids": ["sha256:'"$digest"'"]}}' >config.json
echo '[{"Config": "config.json", "RepoTags": ["test:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf ../image.tar manifest.json config.json layer.tar
