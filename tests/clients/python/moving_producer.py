"""moving_producer.py BOOTSTRAP TOPIC NAME FILE [KEY=VALUE..]: writes numbered records until standard input ends.

It appends each acknowledged value to FILE. With a transactional.id, it aborts every fourth transaction.
"""
import itertools
import sys
import threading
import time

from confluent_kafka import Producer

bootstrap, topic, name, path = sys.argv[1:5]
settings = dict(pair.split("=", 1) for pair in sys.argv[5:])
is_transactional = "transactional.id" in settings
waiting = threading.Thread(target=sys.stdin.read)
waiting.start()

producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, **settings})
if is_transactional:
    producer.init_transactions(60)
with open(path, "ab", buffering=0) as file:
    for turn in itertools.count():
        if not waiting.is_alive():
            break
        values = [f"{name}-{turn}-{number}".encode() for number in range(10)]
        errors = []
        if is_transactional:
            producer.begin_transaction()
        for value in values:
            producer.produce(topic, value, key=value, on_delivery=lambda error, _, errors=errors: errors.append(error))
        assert producer.flush(60) == 0 and not any(errors), errors

        if is_transactional and turn % 4 == 3:
            producer.abort_transaction(60)
            continue
        if is_transactional:
            producer.commit_transaction(60)
        file.write(b"".join(value + b"\n" for value in values))
        time.sleep(0.1)
