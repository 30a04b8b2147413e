"""nats_client.py URL publish|consume: writes a message to the stream `orders`, or prints its first message."""

import asyncio
import sys

import nats


async def main(url, action):
    connection = await nats.connect(url, allow_reconnect=False, max_reconnect_attempts=1)
    jetstream = connection.jetstream()
    if action == "publish":
        await jetstream.add_stream(name="orders")
        await jetstream.publish("orders", b"order 1")
    else:
        subscription = await jetstream.pull_subscribe("orders", durable="worker")
        [message] = await subscription.fetch(1)
        await message.ack_sync()
        print(message.data.decode())
    await connection.close()


asyncio.run(main(*sys.argv[1:]))
