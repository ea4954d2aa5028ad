package main

import (
	"slices"
	"strings"
	"time"
)

const (
	caseMemory         = "memory per idle connection, KiB"
	caseIdle           = "processor while idle, % of a core"
	caseConnect        = "connect-single"
	caseConnects       = "connect-64"
	caseFanOut         = "qos0-fanout"
	caseFanIn          = "qos0-fanin"
	caseTransient      = "qos1-transient"
	caseQos1FanOut     = "qos1-fanout"
	caseTransientPaced = "qos1-transient-1000"
	caseDurable        = "qos1-durable"
	caseSingle         = "qos1-durable-single"
	caseDurablePaced   = "qos1-durable-1000"
	caseMany           = "qos1-durable-many"
	caseQos2           = "qos2-durable"
	caseFill           = "offline-in"
	caseDrain          = "offline-out"
	caseSubscribe      = "subscribe-single"
	caseRetained       = "retained"
	caseSessions       = "new-sessions"
	caseStormTransient = "storm-transient"
	caseStormDurable   = "storm-durable"
	caseWills          = "storm-wills"
	caseWillsBusy      = "storm-wills-busy"
	caseFleet          = "fleet"
)

// scenario is a case that runs against a started broker.
type scenario struct {
	name string
	qos  byte // of its messages; a loss above QoS 0 is a failure
	run  func(b *running, duration time.Duration) (outcome, error)
}

// suits returns whether the broker can run the case. rumqttd keeps messages for an absent client only in a ring buffer, and
// NATS refuses subscriptions after about a thousand sessions. The cases with thousands of clients compare builds of Covey.
func (s scenario) suits(broker string) bool {
	if strings.HasPrefix(broker, nameMinimal) {
		return slices.Contains(minimalCases, s.name)
	}
	switch s.name {
	case caseFill, caseDrain:
		return broker != nameRumqttd
	case caseMany, caseSessions:
		return !strings.HasPrefix(broker, nameNats)
	case caseStormTransient, caseStormDurable, caseWills, caseWillsBusy, caseFleet:
		return strings.HasPrefix(broker, nameNow)
	default:
		return true
	}
}

func (l load) scenario() scenario { return scenario{l.name, l.qos, l.run} }

var offlineFleet = fleet{sessions: 80_000, beside: load{name: caseFleet, qos: 1, clean: true, lanes: 10, subscribers: 1, window: 16, rate: 1000}}

// scenarios run in this order against the same broker. Those that leave much behind come last.
var scenarios = []scenario{
	{caseConnect, 0, connects{name: caseConnect, workers: 1}.run},
	{caseConnects, 0, connects{name: caseConnects, workers: 64}.run},
	load{name: caseFanOut, qos: 0, clean: true, lanes: 1, subscribers: 50, window: 256}.scenario(),
	load{name: caseFanIn, qos: 0, clean: true, lanes: 50, subscribers: 1, fanIn: true, window: 16}.scenario(),
	load{name: caseTransient, qos: 1, clean: true, lanes: 10, subscribers: 1, window: 16}.scenario(),
	load{name: caseQos1FanOut, qos: 1, clean: true, lanes: 1, subscribers: 50, window: 16}.scenario(),
	load{name: caseTransientPaced, qos: 1, clean: true, lanes: 10, subscribers: 1, window: 16, rate: 1000}.scenario(),
	load{name: caseSingle, qos: 1, lanes: 1, subscribers: 1, window: 1}.scenario(),
	load{name: caseDurablePaced, qos: 1, lanes: 10, subscribers: 1, window: 16, rate: 1000}.scenario(),
	load{name: caseDurable, qos: 1, lanes: 10, subscribers: 1, window: 16}.scenario(),
	load{name: caseQos2, qos: 2, lanes: 10, subscribers: 1, window: 16}.scenario(),
	{caseSubscribe, 0, subscribeInTurn},
	{caseFill, 0, offline.fill},
	{caseDrain, 1, offline.drain},
	load{name: caseMany, qos: 1, lanes: 400, subscribers: 1, window: 4}.scenario(),
	{caseSessions, 0, connects{name: caseSessions, workers: 64, durable: true}.run},
	{caseRetained, 0, publishRetained},
	{caseStormTransient, 0, storm{name: caseStormTransient, clients: 3000, filters: 100}.run},
	{caseStormDurable, 0, storm{name: caseStormDurable, durable: true, clients: 10_000, filters: 30}.run},
	{caseWills, 1, willStorm{name: caseWills, devices: 8000}.run},
	{caseWillsBusy, 1, willStorm{name: caseWillsBusy, devices: 8000, crowd: 500}.run},
	{caseFleet, 1, offlineFleet.run},
}
