"""sqs_client.py SCENARIO URL...: boto3 and the AWS command line. `sqs.rs` sets the environment, with the access key."""

import hashlib
import json
import os
import struct
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import boto3
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError

ATTRIBUTES = {
    "text": {"DataType": "String", "StringValue": "grüße 🦀"},
    "Count": {"DataType": "Number", "StringValue": "42"},
    "price": {"DataType": "Number.float", "StringValue": "1.5"},
    "image": {"DataType": "Binary.png", "BinaryValue": b"\x89PNG\x00\xff"},
    "alluvium-delay": {"DataType": "String", "StringValue": "1h"},
}


def connect(url, region="us-east-1", **keys):
    # Retries would hide errors.
    return boto3.client("sqs", endpoint_url=url, region_name=region, config=Config(retries={"total_max_attempts": 1}), **keys)


def md5(data):
    return hashlib.md5(data).hexdigest()


def md5_of_attributes(attributes):
    """The digest that SDKs verify. boto3 does not, so this is an implementation of its own."""
    def sized(data):
        return struct.pack(">I", len(data)) + data

    def encoded(name, attribute):
        value = b"\2" + sized(attribute["BinaryValue"]) if "BinaryValue" in attribute else b"\1" + sized(attribute["StringValue"].encode())
        return sized(name.encode()) + sized(attribute["DataType"].encode()) + value

    return md5(b"".join(encoded(name, attributes[name]) for name in sorted(attributes)))


def fails(exception, code, call, **parameters):
    try:
        response = call(**parameters)
    except exception as error:
        assert error.response["Error"]["Code"] == code, error.response
    else:
        raise AssertionError(f"expected {code}, got {response}")


def create(client, name, **attributes):
    return client.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]


def receive(client, queue, wait=20, **parameters):
    parameters = {"MaxNumberOfMessages": 10, "MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"], **parameters}
    return client.receive_message(QueueUrl=queue, WaitTimeSeconds=wait, **parameters).get("Messages", [])


def bodies(messages):
    return [it["Body"] for it in messages]


def handles(messages, **more):
    return [{"Id": str(at), "ReceiptHandle": it["ReceiptHandle"], **more} for at, it in enumerate(messages)]


def delete(client, queue, messages):
    response = client.delete_message_batch(QueueUrl=queue, Entries=handles(messages))
    assert len(response["Successful"]) == len(messages), response


def counts(client, queue):
    attributes = client.get_queue_attributes(QueueUrl=queue, AttributeNames=["All"])["Attributes"]
    return [int(attributes[f"ApproximateNumberOfMessages{it}"]) for it in ["", "NotVisible", "Delayed"]]


def standard(one, two, three):
    queue = create(one, "standard", VisibilityTimeout="600")
    assert two.get_queue_url(QueueName="standard")["QueueUrl"] == f"{two.meta.endpoint_url}/{queue.split('/', 3)[3]}"
    assert three.list_queues(QueueNamePrefix="stand")["QueueUrls"][0].endswith("/standard")
    body = 'naïve <"order">\n'
    sent = two.send_message(QueueUrl=queue, MessageBody=body, MessageAttributes=ATTRIBUTES)
    assert (sent["MD5OfMessageBody"], sent["MD5OfMessageAttributes"]) == (md5(body.encode()), md5_of_attributes(ATTRIBUTES)), sent
    [first] = receive(three, queue)
    assert (first["MessageId"], first["Body"], first["MessageAttributes"]) == (sent["MessageId"], body, ATTRIBUTES), first
    assert (first["MD5OfBody"], first["MD5OfMessageAttributes"]) == (sent["MD5OfMessageBody"], sent["MD5OfMessageAttributes"]), first
    assert not receive(one, queue, wait=0) and counts(two, queue) == [0, 1, 0]

    one.change_message_visibility(QueueUrl=queue, ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=1)
    [second] = receive(two, queue, MessageAttributeNames=["image"])
    assert [it["Attributes"]["ApproximateReceiveCount"] for it in [first, second]] == ["1", "2"], second
    assert second["MD5OfMessageAttributes"] == md5_of_attributes({"image": ATTRIBUTES["image"]}), second
    three.delete_message(QueueUrl=queue, ReceiptHandle=second["ReceiptHandle"])
    assert counts(one, queue) == [0, 0, 0]

    two.tag_queue(QueueUrl=queue, Tags={"team": "shop"})
    assert three.list_queue_tags(QueueUrl=queue)["Tags"] == {"team": "shop"}
    one.delete_queue(QueueUrl=queue)
    fails(two.exceptions.QueueDoesNotExist, "AWS.SimpleQueueService.NonExistentQueue", two.get_queue_url, QueueName="standard")


def long_polling(one, two, three):
    queue = create(one, "polled")
    begun = time.monotonic()
    assert not receive(two, queue, wait=1) and time.monotonic() - begun >= 1
    begun = time.monotonic()
    three.send_message(QueueUrl=queue, MessageBody="late", DelaySeconds=1)
    assert bodies(receive(two, queue)) == ["late"] and 0.9 < time.monotonic() - begun < 15


def batches(one, two, three):
    queue = create(one, "batches")
    entries = [{"Id": f"m{at}", "MessageBody": str(at)} for at in range(10)]
    sent = two.send_message_batch(QueueUrl=queue, Entries=entries)["Successful"]
    assert {it["Id"]: it["MD5OfMessageBody"] for it in sent} == {it["Id"]: md5(it["MessageBody"].encode()) for it in entries}
    messages = receive(three, queue)
    assert sorted(it["MessageId"] for it in messages) == sorted(it["MessageId"] for it in sent), messages
    assert len(one.change_message_visibility_batch(QueueUrl=queue, Entries=handles(messages[:3], VisibilityTimeout=0))["Successful"]) == 3
    deleted = two.delete_message_batch(QueueUrl=queue, Entries=[*handles(messages[3:]), {"Id": "bad", "ReceiptHandle": "bad"}])
    assert len(deleted["Successful"]) == 7, deleted
    assert [(it["Id"], it["Code"], it["SenderFault"]) for it in deleted["Failed"]] == [("bad", "ReceiptHandleIsInvalid", True)], deleted
    assert counts(three, queue) == [3, 0, 0]
    one.purge_queue(QueueUrl=queue)
    assert counts(two, queue) == [0, 0, 0]


def fifo(one, two, three):
    queue = create(one, "orders.fifo", FifoQueue="true", ContentBasedDeduplication="true")

    def send(client, body):
        return client.send_message(QueueUrl=queue, MessageBody=body, MessageGroupId=body[0])

    sent = [send(client, body) for client, body in [(one, "a1"), (two, "a2"), (three, "a1"), (one, "a3"), (two, "b1")]]
    numbers = [int(it["SequenceNumber"]) for it in sent]
    assert numbers[2] == numbers[0] < numbers[1] < numbers[3], numbers
    [first] = receive(one, queue, MaxNumberOfMessages=1)
    assert (first["Body"], first["Attributes"]["MessageGroupId"]) == ("a1", "a"), first
    assert first["Attributes"]["MessageDeduplicationId"] == hashlib.sha256(b"a1").hexdigest(), first
    assert bodies(receive(two, queue)) == ["b1"] and not receive(three, queue, wait=0)
    delete(three, queue, [first])
    assert bodies(receive(two, queue)) == ["a2", "a3"]
    fails(ClientError, "MissingParameter", one.send_message, QueueUrl=queue, MessageBody="no group")


def redrive(one, two, three):
    dead = create(one, "dead")
    arn = two.get_queue_attributes(QueueUrl=dead, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    queue = create(two, "failing", RedrivePolicy=json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 2}))
    assert two.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"] == [queue]
    sent = three.send_message(QueueUrl=queue, MessageBody="poison", MessageAttributes=ATTRIBUTES)
    for client in [one, two]:
        assert bodies(receive(client, queue, VisibilityTimeout=1)) == ["poison"]
    [letter] = receive(three, dead)
    assert (letter["MessageId"], letter["Body"], letter["MessageAttributes"]) == (sent["MessageId"], "poison", ATTRIBUTES), letter
    assert not receive(one, queue, wait=0)


def errors(one, two, _):
    queue, typed, old = create(one, "errors"), two.exceptions, "AWS.SimpleQueueService."

    def batch(exception, ids, body="x"):
        entries = [{"Id": it, "MessageBody": body} for it in ids]
        fails(exception, old + exception.__name__, two.send_message_batch, QueueUrl=queue, Entries=entries)

    batch(typed.EmptyBatchRequest, [])
    batch(typed.TooManyEntriesInBatchRequest, "abcdefghijk")
    batch(typed.BatchEntryIdsNotDistinct, "aa")
    batch(typed.InvalidBatchEntryId, "!")
    batch(typed.BatchRequestTooLong, "ab", "x" * 600_000)
    fails(typed.QueueDoesNotExist, old + "NonExistentQueue", two.send_message, QueueUrl=queue + "-missing", MessageBody="x")
    fails(typed.QueueNameExists, "QueueAlreadyExists", two.create_queue, QueueName="errors", Attributes={"DelaySeconds": "5"})
    fails(typed.InvalidAttributeName, "InvalidAttributeName", two.get_queue_attributes, QueueUrl=queue, AttributeNames=["Colour"])
    fails(typed.InvalidAttributeValue, "InvalidAttributeValue", two.set_queue_attributes, QueueUrl=queue, Attributes={"DelaySeconds": "-1"})
    fails(typed.InvalidMessageContents, "InvalidMessageContents", two.send_message, QueueUrl=queue, MessageBody="\0")
    fails(typed.ReceiptHandleIsInvalid, "ReceiptHandleIsInvalid", two.delete_message, QueueUrl=queue, ReceiptHandle="bad")
    fails(typed.UnsupportedOperation, old + "UnsupportedOperation", two.remove_permission, QueueUrl=queue, Label="all")
    fails(ClientError, "InvalidParameterValue", two.receive_message, QueueUrl=queue, MaxNumberOfMessages=11)


def library(*urls):
    clients = [connect(it) for it in urls]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda check: check(*clients), [standard, long_polling, batches, fifo, redrive, errors]))


def command_line(one, two, three):
    def aws(url, *arguments):
        # Version 1 ignores AWS_ENDPOINT_URL_SQS: without this option, it connects to Amazon.
        command = [sys.executable, "-m", "awscli", "--endpoint-url", url, "sqs", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def printed(url, *arguments):
        done = aws(url, *arguments)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout or "{}")

    queue = "--queue-url=" + printed(one, "create-queue", "--queue-name=shell")["QueueUrl"]
    printed(two, "send-message", queue, "--message-body=hello")
    [message] = printed(three, "receive-message", queue, "--wait-time-seconds=20")["Messages"]
    assert message["Body"] == "hello", message
    printed(one, "delete-message", queue, "--receipt-handle=" + message["ReceiptHandle"])
    failed = aws(two, "get-queue-url", "--queue-name=missing")
    assert failed.returncode != 0 and "AWS.SimpleQueueService.NonExistentQueue" in failed.stderr, failed.stderr


def signatures(url):
    """The key in the environment belongs to a user who may use the queues `celery*`."""
    client = connect(url, "eu-north-1")
    queue = create(client, "celery-signed")
    client.send_message(QueueUrl=queue, MessageBody="grüße")
    assert bodies(receive(connect(url), queue)) == ["grüße"]
    fails(ClientError, "AccessDenied", client.create_queue, QueueName="other")
    key, secret = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    for code, keys in {"SignatureDoesNotMatch": (key, "wrong"), "InvalidClientTokenId": ("UNKNOWN", secret)}.items():
        wrong = connect(url, aws_access_key_id=keys[0], aws_secret_access_key=keys[1])
        fails(ClientError, code, wrong.send_message, QueueUrl=queue, MessageBody="forged")
    unsigned = boto3.client("sqs", endpoint_url=url, config=Config(signature_version=UNSIGNED))
    fails(ClientError, "MissingAuthenticationToken", unsigned.send_message, QueueUrl=queue, MessageBody="forged")
    assert counts(client, queue) == [0, 1, 0]


if __name__ == "__main__":
    {it.__name__: it for it in [library, command_line, signatures]}[sys.argv[1]](*sys.argv[2:])
