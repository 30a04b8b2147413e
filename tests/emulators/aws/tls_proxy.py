"""tls_proxy.py DIR PORT: an HTTPS proxy that inspects traffic, as companies run them.

It requires the login `user:secret`, presents a certificate for `api.invalid` from the CA that it writes to DIR/ca.pem, and
sends the plain requests to the loopback PORT. It prints its own port, and ends with its standard input.
"""

import asyncio
import base64
import os
import ssl
import subprocess
import sys


def certificate(name, *options):
    """Writes NAME.pem and NAME.key."""
    command = f"openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN={name}".split()
    subprocess.run([*command, "-keyout", f"{name}.key", "-out", f"{name}.pem", *options], check=True, capture_output=True)


async def copy(reader, writer):
    """Forwards one direction of a connection."""
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()


async def main():
    os.chdir(sys.argv[1])
    certificate("ca")
    extensions = ["-addext", "subjectAltName=DNS:api.invalid", "-addext", "basicConstraints=CA:FALSE"]
    certificate("server", "-CA", "ca.pem", "-CAkey", "ca.key", *extensions)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.pem", "server.key")

    async def tunnel(reader, writer):
        try:
            if base64.b64encode(b"user:secret") not in await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
                return
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await writer.start_tls(context)
            responses, requests = await asyncio.open_connection("127.0.0.1", int(sys.argv[2]))
            await asyncio.gather(copy(reader, requests), copy(responses, writer))
        except OSError:
            pass  # The client has refused the certificate, or has ended.
        finally:
            writer.close()

    server = await asyncio.start_server(tunnel, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
