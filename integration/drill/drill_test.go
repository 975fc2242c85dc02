//go:build integration

package drill

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const (
	svidTTL = 2 * time.Minute
	// patience is how long anything may take that should happen by itself.
	patience = 75 * time.Second
)

// A drill is one installation and its operator. Only the test's goroutine uses it.
type drill struct {
	ctx    context.Context // ends with an interrupt
	t      *testing.T
	plan   plan
	random *rand.Rand
	manual *release // of the release that is installed
	target *release // the one under test, which differs before an upgrade

	net      *cluster.Net
	names    atomic.Pointer[map[string][]netip.Addr] // the DNS server's goroutine reads them too
	shared   string                                  // every machine's /packages
	booted   int
	machines map[string]*machine
	agents   []*machine        // those with an agent of the main cluster
	safe     map[string]string // the private files of every member, by their paths

	flows     []*flow
	verifiers []verifier
	secrets   map[string]string // as the cluster has acknowledged them
	pins      []string          // since the last taint, one for each rotation

	round       round
	absent      []*machine // cut off now
	wereAbsent  []*machine // cut off at some time in this round
	afterReturn []func()   // steps that the procedure has left until everybody is back
	advice      []advice   // printed in this round
	played      []string   // the procedures so far, with this round's
	wereAway    []string   // the parties that were away in those rounds

	began      time.Time
	transcript []string
	faults     int
}

func newDrill(ctx context.Context, t *testing.T, p plan, target *release) *drill {
	d := &drill{ctx: ctx, t: t, plan: p, random: rand.New(rand.NewPCG(p.seed, 1)), manual: target, target: target,
		shared: filepath.Join(t.TempDir(), "shared"), machines: map[string]*machine{}, safe: map[string]string{},
		secrets: map[string]string{}, round: round{procedure: procedure{name: "install"}}}
	if p.beginsWithLastRelease() {
		d.manual = loadRelease(t, harness.LastCommit)
	}
	d.must(os.CopyFS(d.shared, os.DirFS("testdata/drill")))
	workload := harness.TextOf(t, filepath.Join(harness.Bin, "workload"))
	d.must(os.WriteFile(filepath.Join(d.shared, "workload"), []byte(workload), 0o755))
	for _, r := range slices.Compact([]*release{d.manual, d.target}) {
		d.must(os.CopyFS(filepath.Join(d.shared, r.folder()), os.DirFS(harness.Built(t, harness.Deb(r.commit)))))
	}
	for _, part := range parts() {
		if p.has(part.name) {
			harness.Slow(t, strings.Fields(part.tools)...)
		}
	}
	var err error
	d.net, err = cluster.NewNet(int(p.seed % 256))
	d.must(err)
	t.Cleanup(d.net.Close)
	d.serveNames()
	d.began = time.Now()
	return d
}

// A party can be away for a round. A machine is then cut off from the network.
type party struct {
	name    string
	part    string
	machine string
}

func parties() []party {
	return []party{
		{name: "member"}, // the seed chooses which
		{name: "volume"}, // that of one member's backups
		{name: "agent", machine: "api-1"},
		{name: "site", part: "site", machine: "site-1"},
		{name: "site-agent", part: "site", machine: "site-2"},
		{name: "partner", part: "partner", machine: "partner-1"},
		{name: "database", part: "database", machine: "db"},
		{name: "kube", part: "kube", machine: "kube-1"},
	}
}

func (d *drill) play(r round) {
	d.round, d.wereAbsent, d.afterReturn, d.advice = r, nil, nil, nil
	d.played, d.wereAway = append(d.played, r.procedure.name), append(d.wereAway, r.away.name)
	d.note("== round %d: %s", len(d.played), r)
	faults, ended := d.faults, false
	defer func() { d.record(d.faults == faults && ended) }()
	d.putSecret(fmt.Sprint("rounds/", len(d.played)))

	if r.away.machine != "" {
		d.cutOff(d.machines[r.away.machine])
	}
	if r.away.name == "member" {
		m := d.member()
		d.cutOff(m)
		d.await("the others have a leader", d.member().succeeds("countersign entry list"))
		d.checkReports(m.name)
	}
	if r.away.name == "volume" {
		m := d.member()
		m.run("chmod 0 /srv/backups")
		d.checkReports(m.name)
		d.afterReturn = append(d.afterReturn, func() { m.run("chmod 700 /srv/backups") })
	}
	r.procedure.run(d)
	for _, m := range d.absent {
		m.run("ip link set eth0 up")
	}
	d.absent = nil
	d.awaitHealthy()
	d.followAdvice(false)
	for _, step := range d.afterReturn {
		step()
	}

	d.checkRecovery()
	d.checkValues()
	d.checkOldestPin()
	d.checkIsQuiet()
	d.checkCalls()
	ended = true
}

func (d *drill) cutOff(m *machine) {
	m.run("ip link set eth0 down")
	d.absent, d.wereAbsent = append(d.absent, m), append(d.wereAbsent, m)
}

// interrupt ends the round with a restart of programs that have no replica. The calls before that are judged first.
func (d *drill) interrupt(restart string, machines ...*machine) {
	d.afterReturn = append(d.afterReturn, func() {
		d.checkRecovery()
		d.checkCalls()
		d.checkStaysQuiet(nil, func() {
			for _, m := range machines {
				m.run(restart)
			}
		})
		d.wereAbsent = machines
	})
}

// members returns the main cluster's members that can be reached.
func (d *drill) members() []*machine {
	return slices.DeleteFunc(d.running(), func(m *machine) bool {
		return !strings.HasPrefix(m.name, "ca-") || slices.Contains(d.absent, m)
	})
}

// shuffled returns them in the seed's order. Never call it in a wait, or the seed would not repeat its choices.
func (d *drill) shuffled() []*machine {
	all := d.members()
	d.random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

func (d *drill) member() *machine { return d.shuffled()[0] }

func (d *drill) note(format string, args ...any) {
	line := fmt.Sprintf("%4.0fs ", time.Since(d.began).Seconds()) + fmt.Sprintf(format, args...)
	d.transcript = append(d.transcript, line)
	fmt.Fprintln(d.t.Output(), line)
}

// fault fails the drill, which goes on to find more.
func (d *drill) fault(format string, args ...any) {
	d.note("FAULT in %s: %s", d.round, fmt.Sprintf(format, args...))
	d.faults++
	d.t.Fail()
}

// must ends the seed after a fault that later steps cannot do without.
func (d *drill) must(err error) {
	if err != nil {
		d.fault("%v", err)
		d.t.FailNow()
	}
}

// within repeats f until it succeeds, and returns its last error if the time runs out.
func (d *drill) within(limit time.Duration, f func() error) error {
	for began := time.Now(); ; {
		err := f()
		if err == nil || time.Since(began) > limit {
			return err
		}
		d.pause(min(200*time.Millisecond+time.Since(began)/4, 4*time.Second))
	}
}

func (d *drill) pause(length time.Duration) {
	if !harness.Pause(d.ctx, length) {
		d.t.Fatal("interrupted")
	}
}

func (d *drill) await(what string, f func() error) {
	if err := d.within(patience, f); err != nil {
		d.must(fmt.Errorf("waiting until %s: %w", what, err))
	}
}

// reportFailure saves the machines' journals, and prints the seed and the commands so far.
func (d *drill) reportFailure() {
	if !d.t.Failed() || d.ctx.Err() != nil {
		return
	}
	dir := fmt.Sprint("bin/drill/seed-", d.plan.seed)
	harness.RemoveAll(d.t, "../"+dir)
	d.must(os.MkdirAll("../"+dir, 0o755))
	for _, m := range d.running() {
		journal, _ := m.try("journalctl --no-pager -o short-precise; grep -rs error /var/log/drill")
		harness.WriteFile(d.t, filepath.Join("..", dir, m.name+".log"), []byte(journal))
	}
	flags := d.plan.String()
	if d.target.commit != "" {
		flags += " -commit " + d.target.commit
	}
	d.t.Logf("the commands since %s:\n%s\nThe journals are in %s. To repeat it: make drill DRILL=%q",
		d.began.Format(time.TimeOnly), strings.Join(d.transcript, "\n"), dir, flags)
	harness.Pause(d.ctx, *holdFlag)
}
