"""s3.py ENDPOINT put|get KEY: writes an object, or reads and checks it. The content is derived from the key."""

import hashlib
import io
import sys

import boto3
from botocore.config import Config

endpoint, action, key = sys.argv[1:]
config = Config(proxies={}, read_timeout=30, retries={"total_max_attempts": 1})
s3 = boto3.client("s3", endpoint_url=endpoint, config=config)
# boto3 uploads more than 8 MiB in several parts.
content = hashlib.shake_128(key.encode()).digest(9 << 20)

if action == "put":
    if not s3.list_buckets()["Buckets"]:
        s3.create_bucket(Bucket="photos")
    s3.upload_fileobj(io.BytesIO(content), "photos", key)
elif s3.get_object(Bucket="photos", Key=key)["Body"].read() != content:
    sys.exit("the content differs")
