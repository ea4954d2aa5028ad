"""paho-mqtt as a client program of the tests: ../protocol/protocol.go says what it reads and writes."""

import json
import queue
import sys
import threading
from urllib.parse import urlsplit

from paho.mqtt import client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

PATIENCE = 60
output = threading.Lock()


def report(link, **event):
    with output:
        print(json.dumps({"link": link, **event}), flush=True)


def properties(packet, version, **values):
    """Returns the properties that have a value. MQTT 3.1.1 has none."""
    if version != 5:
        return None
    found = Properties(packet)
    for name, value in values.items():
        if value:
            setattr(found, name, value)
    return found


def of_message(packet, version, message):
    return properties(
        packet,
        version,
        MessageExpiryInterval=message["expiry"],
        TopicAlias=message["alias"],
        ResponseTopic=message["response"],
        CorrelationData=message["correlation"].encode(),
    )


class Link:
    def __init__(self, name, login):
        self.name, self.version, self.answers, self.published = name, login["version"], queue.Queue(), queue.Queue()
        url = urlsplit(login["url"])
        options = {} if self.version == 5 else {"clean_session": login["clean"]}
        self.client = client = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2,
            client_id=login["id"],
            protocol=mqtt.MQTTv5 if self.version == 5 else mqtt.MQTTv311,
            transport="websockets" if url.scheme.startswith("ws") else "tcp",
            reconnect_on_failure=False,
            **options,
        )
        client.username_pw_set(login["user"], login["password"])
        if url.scheme in ("mqtts", "wss"):
            client.tls_set(ca_certs=login["authority"])
        if url.scheme.startswith("ws"):
            client.ws_set_options(path=url.path)
        if will := login["will"]:
            client.will_set(will["topic"], will["payload"], will["qos"], will["retain"])
        client.on_connect = lambda _client, _data, flags, reason, _properties: self.answers.put((reason, flags))
        client.on_subscribe = lambda _client, _data, _id, reasons, _properties: self.answers.put(reasons)
        client.on_publish = lambda _client, _data, number, reason, _properties: self.published.put((number, reason))
        client.on_disconnect = lambda _client, _data, _flags, reason, _properties: self.ended(reason)
        client.on_message = lambda _client, _data, message: self.received(message)
        start = {}
        if self.version == 5:
            wanted = {"SessionExpiryInterval": login["expiry"], "ReceiveMaximum": login["receiveMaximum"]}
            start = {
                "clean_start": login["clean"],
                "properties": properties(PacketTypes.CONNECT, self.version, **wanted),
            }
        client.connect(url.hostname, url.port, **start)
        client.loop_start()

    def received(self, message):
        found = message.properties
        event = {
            "topic": message.topic,
            "payload": message.payload.decode(),
            "qos": message.qos,
            "retain": bool(message.retain),
            "expiry": getattr(found, "MessageExpiryInterval", 0),
            "response": getattr(found, "ResponseTopic", ""),
            "correlation": getattr(found, "CorrelationData", b"").decode(),
        }
        report(self.name, message=event)

    def ended(self, reason):
        # The library has codes of its own, for ends without a DISCONNECT of the broker.
        report(self.name, ended=reason.value if reason.packetType == PacketTypes.DISCONNECT else 0)

    def subscribe(self, command):
        self.client.subscribe(command["filter"], command["qos"])
        return [reason.value for reason in self.answers.get(timeout=PATIENCE)]

    def publish(self, command):
        numbers, reasons = [], {}
        for message in command["messages"]:
            found = of_message(PacketTypes.PUBLISH, self.version, message)
            sent = self.client.publish(message["topic"], message["payload"], message["qos"], message["retain"], found)
            numbers.append(sent.mid)
        for _ in numbers:
            number, reason = self.published.get(timeout=PATIENCE)
            reasons[number] = reason.value
        return [reasons[number] for number in numbers]

    def disconnect(self, _command):
        self.client.disconnect()
        self.client.loop_stop()
        return [0]

    def drop(self, _command):
        self.client.socket().close()
        self.client.loop_stop()
        return [0]


def run(command):
    name = command["link"]
    try:
        if command["do"] == "connect":
            links[name] = link = Link(name, command["login"])
            reason, flags = link.answers.get(timeout=PATIENCE)
            report(name, codes=[reason.value], sessionPresent=flags.session_present)
        else:
            report(name, codes=getattr(links[name], command["do"])(command))
    except Exception as error:  # The tests report it, with the case in which it happened.
        report(name, error=repr(error))


links = {}
for line in sys.stdin:
    threading.Thread(target=run, args=(json.loads(line),), daemon=True).start()
