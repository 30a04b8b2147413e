# mirror.sh ADDRESS ROOT: serves the images in the directory ROOT, for the user `puller` only.
python3 -W ignore -c 'import crypt; print("puller:" + crypt.crypt("open-sesame-42", crypt.METHOD_BLOWFISH))' >htpasswd
cat >mirror.yaml <<YAML
version: 0.1
storage: {filesystem: {rootdirectory: "$2"}}
auth: {htpasswd: {realm: mirror, path: htpasswd}}
http: {addr: "$1"}
YAML
exec docker-registry serve mirror.yaml
