// MQTT.js as a client program of the tests: ../protocol/protocol.go says what it reads and writes. It runs in Node.js,
// and in a browser, where page.html loads it.
'use strict'

// Returns what carries out a command. `write` takes the events.
function program(mqtt, write) {
  const links = new Map()

  function connect({ link, login }) {
    const servers = [login.url, ...(login.others ?? [])].map(url => {
      const { protocol, hostname, port } = new URL(url)
      return { protocol, host: hostname, port: Number(port) }
    })
    const { expiry: sessionExpiryInterval, receiveMaximum } = login
    const properties = given({ sessionExpiryInterval, receiveMaximum, topicAliasMaximum: 10 })
    const client = mqtt.connect(login.url, {
      servers,
      reconnectPeriod: login.others ? 200 : 0,
      reconnectOnConnackError: true,
      ca: login.ca,
      protocolVersion: login.version,
      clientId: login.id,
      username: login.user,
      password: login.password,
      clean: login.clean,
      will: login.will ?? undefined,
      ...(login.version === 5 && { properties }),
    })
    links.set(link, client)
    client.on('message', (topic, payload, packet) => {
      const { qos, retain, properties } = packet
      const { messageExpiryInterval: expiry, responseTopic: response, correlationData } = properties ?? {}
      const correlation = correlationData && text(correlationData)
      write({ link, message: { topic, payload: text(payload), qos, retain, expiry, response, correlation } })
    })
    let code = 0
    client.on('disconnect', packet => { code = packet.reasonCode })
    return new Promise((resolve, reject) => {
      client.once('connect', ({ sessionPresent }) => {
        client.on('close', () => write({ link, ended: code }))
        resolve({ codes: [0], sessionPresent })
      })
      client.on('error', error => error.code > 0 ? resolve({ codes: [error.code] }) : reject(error))
      client.once('close', () => reject(new Error('closed before CONNACK')))
    })
  }

  function publish(client, { topic, payload, qos, retain, expiry, alias, response, correlation }) {
    const properties = given({
      messageExpiryInterval: expiry,
      topicAlias: alias,
      responseTopic: response,
      correlationData: correlation,
    })
    return client.publishAsync(topic, payload, { qos, retain, properties }).then(() => [0], refused)
  }

  const actions = {
    subscribe: (client, { filter, qos }) =>
      client.subscribeAsync(filter, { qos }).then(granted => [granted[0].qos], refused),
    publish: (client, { messages }) =>
      Promise.all(messages.map(message => publish(client, message))).then(codes => codes.flat()),
    disconnect: client => client.endAsync().then(() => [0]),
    drop: client => client.endAsync(true).then(() => [0]),
  }

  return async command => {
    const { link } = command
    try {
      if (command.do === 'connect') write({ link, ...await connect(command) })
      else write({ link, codes: await actions[command.do](links.get(link), command) })
    } catch (error) {
      write({ link, error: String(error) })
    }
  }
}

function text(bytes) {
  return new TextDecoder().decode(bytes)
}

// Returns the properties that have a value.
function given(properties) {
  return Object.fromEntries(Object.entries(properties).filter(([, value]) => value))
}

// Returns the reason codes of an error that stands for a SUBACK or for the acknowledgement of a publish.
function refused(error) {
  if (error.packet?.granted) return error.packet.granted
  if (error.code > 0) return [error.code]
  throw error
}

if (typeof window === 'undefined') {
  const authorities = new Map()
  const read = file => authorities.get(file) ?? authorities.set(file, require('node:fs').readFileSync(file)).get(file)
  const run = program(require('mqtt'), event => console.log(JSON.stringify(event)))
  require('node:readline').createInterface({ input: process.stdin }).on('line', line => {
    const command = JSON.parse(line)
    if (command.login) command.login.ca = read(command.login.authority)
    run(command)
  }).on('close', () => process.exit())
}
