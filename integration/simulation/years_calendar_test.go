package simulation

import (
	"bytes"
	"crypto/ecdsa"
	"fmt"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	evidence "countersign.io/countersign/attestor/node"
)

// date is a day on which the installation runs.
type date struct {
	month     float64
	signsFrom int // the month in which the schedule has created the keys that sign at the end of this date
	procedure string
	events    []event
}

// event is somebody else's routine work.
type event func(*years)

// calendar follows the default schedule, which prepares keys every six months, and activates them four months later.
var calendar = []date{
	{0.5, 0, "revoke", nil}, // half of the life of a downstream cluster's authority
	{3, 0, "replace", []event{extendRoot, growPartner}},
	{6, 0, "rotate", []event{renewIntermediate}},
	{9, 0, "restore", []event{renewMachine, growPartner}}, // the first root is in the last third of its life
	{10, 6, "taint", nil},
	{12, 6, "revoke", []event{renewAfterWarning, growPartner}}, // the first root has expired
	{15, 6, "taint", []event{retireMachine, growPartner}},
	{16, 12, "replace", nil},
	{18, 12, "restore", []event{renewMachine, replaceRoot}},
	{22, 18, "rotate", nil}, // the operator's rotation is the fourth, which ends the first CA pin
	{24, 18, "rotate", nil},
}

// The machines of home.
const (
	punctual      = "punctual"  // renews its certificate in time
	neglected     = "neglected" // renews its certificate only when check warns
	retiring      = "retiring"
	joinedByToken = "token"
)

func workloadOn(machine string) string { return "spiffe://" + homeDomain + "/" + machine }

func (y *years) addMachine(name string) {
	n := &node{cluster: y.home, name: name, ip: y.newAddress(), log: y.newLogPipe(name)}
	lifetimes := map[string]time.Duration{punctual: year, neglected: year + 3*day, retiring: 2 * year}
	if life, ok := lifetimes[name]; ok {
		n.renewCertificate(life)
		n.certificate = n.renewed.Load()
	}
	y.must(n.reinstall())
	x := n.addWorkload()
	if n.certificate != nil { // a renewal changes the agent's ID
		x.selectors[0] = "agent:x509-cn:" + name
	}
	_, err := y.home.intact().admin().CreateEntry(background, &adminv1.Entry{
		SpiffeId: workloadOn(name), Selectors: x.selectors, FederatesWith: []string{partnerDomain, spireDomain},
	})
	y.must(err)
	y.machines, y.callers = append(y.machines, n), append(y.callers, x)
}

func (y *years) machine(name string) *node {
	return y.machines[slices.IndexFunc(y.machines, func(n *node) bool { return n.name == name })]
}

func (n *node) renewCertificate(life time.Duration) {
	template := newTemplate(n.name, time.Now().Add(-time.Hour), time.Now().Add(life))
	n.renewed.Store(n.w.sign(template, n.w.newKey(), n.w.issuers.nodes))
}

// replacePins sets ca_pin on the machines of home's trust domain that join by a certificate.
func (y *years) replacePins(pin string) {
	for _, n := range y.machines {
		if n.td == y.home.td && n.certificate != nil {
			n.pin = pin
		}
	}
}

// rebootAll shows that each agent can return with only what is on its disk.
func (y *years) rebootAll() {
	y.excuseCalls()
	for _, n := range y.machines {
		n.crash(false)
		n.crash(true) // this only empties the tmpfs, because the connections are closed by now
		n.start()
	}
	y.awaitCalls()
}

// renewMachine leaves the record of the machine's previous agent behind.
func renewMachine(y *years) {
	y.begin("a machine renews its certificate and reboots")
	y.machine(punctual).renewCertificate(year)
	y.rebootAll()
	y.awaitQuiet()
}

func renewAfterWarning(y *years) {
	y.begin("a machine's certificate is about to expire")
	n := y.machine(neglected)
	y.expect(callsSucceed, y.await(failoverTime, func() error { return y.checkWarnsOf(n.id) }))
	n.renewCertificate(2 * year) // which ends the warning without a restart
}

func retireMachine(y *years) {
	y.begin("a machine is retired")
	n, at := y.machine(retiring), y.home.intact()
	y.excuseCalls()
	y.machines = slices.DeleteFunc(y.machines, func(other *node) bool { return other == n })
	y.callers = slices.DeleteFunc(slices.Clone(y.callers), func(x *workload) bool { return x.node == n })
	y.watchCalls()
	n.crash(false)
	_, err := at.admin().EvictAgent(background, &adminv1.NameRequest{Name: n.id})
	y.expect(worksAsWritten, err)
}

func growPartner(y *years) {
	y.begin("a partner adds two servers")
	y.spire.grow(2)
}

func extendRoot(y *years) {
	if c := y.home.company; c != nil {
		y.begin("the company extends its root")
		template := newCATemplate(c.root.Leaf.Subject.CommonName, time.Now().Add(-time.Hour), time.Now().Add(10*year))
		c.root = y.sign(template, c.root.PrivateKey.(*ecdsa.PrivateKey), nil)
		c.writeFiles()
		y.sleep(atOnce)
	}
}

func renewIntermediate(y *years) {
	if c := y.home.company; c != nil {
		y.begin("the company renews its intermediate")
		c.newIntermediate(3 * year)
		c.writeFiles()
		y.sleep(atOnce)
	}
}

// replaceRoot ends every CA pin, so check must give the new one while the old one still works.
func replaceRoot(y *years) {
	c := y.home.company
	if c == nil {
		return
	}
	y.begin("the company replaces its root")
	c.root = y.newCertificate("company's second root", nil)
	c.newIntermediate(3 * year)
	c.writeFiles()
	pin, before := evidence.Pin(c.root.Leaf.RawSubjectPublicKeyInfo), y.home.activeID("x509")
	y.expect(callsSucceed, y.await(failoverTime, func() error { return y.checkWarnsOf(pin) }))
	if active := y.home.activeID("x509"); active != before {
		y.expect(callsSucceed, fmt.Errorf("authority %s signs when check gives the new pin, want %s", active, before))
	}
	y.announced = []string{pin}
	y.settle()
	y.expect(keepsSchedule, y.await(recoveryTime, func() error {
		svids := y.machine(punctual).workloads[0].svids()
		isNew := func(der []byte) bool { return bytes.Equal(der, c.signer.Leaf.Raw) }
		if len(svids) == 0 || !slices.ContainsFunc(svids[0].Chain, isNew) {
			return fmt.Errorf("%s has no SVID below the new root", punctual)
		}
		return nil
	}))
	y.replacePins(pin)
	y.rebootAll()
	y.announced = nil
	y.skipDay() // docs/operate/upstream-changes.md says that the warning stays that long
}
