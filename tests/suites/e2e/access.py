"""Send HTTPS requests with a client certificate, and print the outcome of each as a JSON list.

Usage: python3 access.py CERT KEY REQUESTS_JSON. An outcome is an HTTP status code, or one of:
closed (nothing listens), plain (the server does not speak TLS), rejected (TLS refused the certificate),
answered (TLS accepted it, and the reply is not HTTP/1), timeout.
"""
import concurrent.futures
import json
import socket
import ssl
import sys

certificate, key, requests = sys.argv[1:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname = False
context.verify_mode = ssl.CERT_NONE
context.load_cert_chain(certificate, key)


def send(request):
    try:
        connection = socket.create_connection((request["address"], request["port"]), timeout=60)
        stream = context.wrap_socket(connection)
    except ConnectionRefusedError:
        return "closed"
    except TimeoutError:
        return "timeout"
    except OSError as error:
        return "rejected" if "ALERT" in str(error) else "plain"
    body = request["body"].encode()
    head = f"{request['call']} HTTP/1.1\r\nHost: {request['address']}\r\nContent-Length: {len(body)}\r\n\r\n"
    # In TLS 1.3 the server checks the client's certificate after the client's handshake has finished.
    try:
        with stream:
            stream.sendall(head.encode() + body)
            reply = stream.recv(4096)
    except TimeoutError:
        return "timeout"
    except OSError:
        return "rejected"
    if reply.startswith(b"HTTP/1"):
        return reply.split()[1].decode()
    return "answered" if reply else "rejected"


with concurrent.futures.ThreadPoolExecutor(8) as pool:
    print(json.dumps(list(pool.map(send, json.loads(requests)))))
