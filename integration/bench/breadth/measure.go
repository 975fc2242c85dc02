package breadth

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"countersign.io/countersign/integration/bench/gauge"
)

// Config holds the parameters of Measure.
type Config struct {
	Bin string // the directory of the programs
	Dir string // an empty directory
	// Entries is the usual size. The large one is ten times that.
	Entries int
	Rows    *regexp.Regexp // selects rows by their names
	// Hold makes Measure set up only the large installation, and keep it until the context ends.
	Hold bool
	Say  func(format string, args ...any)
}

// MinEntries is the smallest installation that has all the records which the rows name.
const MinEntries = 400

// cost is the CPU time that an operation took. The client is the command, or the console.
type cost struct{ member, client time.Duration }

// Measure times the selected rows at both sizes. A row that fails does not stop the others.
func Measure(ctx context.Context, c Config) (*Report, error) {
	report := &Report{entries: c.Entries}
	for _, s := range sequences() {
		if !c.selects(s) {
			continue
		}
		for _, r := range s {
			report.results = append(report.results, &result{row: r})
		}
	}
	if len(report.results) == 0 {
		return nil, fmt.Errorf("no row's name matches %q", c.Rows)
	}

	for size, entries := range []int{c.Entries, 10 * c.Entries} {
		if c.Hold && size == usual {
			continue
		}
		if err := c.measureSize(ctx, report, size, entries); err != nil {
			return nil, fmt.Errorf("with %d entries: %w", entries, err)
		}
	}
	return report, nil
}

func (c Config) selects(s sequence) bool {
	return slices.ContainsFunc(s, func(r row) bool { return c.Rows.MatchString(r.name) })
}

func (c Config) measureSize(ctx context.Context, report *Report, size, entries int) error {
	bin, err := filepath.Abs(c.Bin)
	if err != nil {
		return err
	}
	in := &installation{dir: filepath.Join(c.Dir, fmt.Sprint(entries)), bin: bin, teams: entries / entriesPerTeam}
	// PostgreSQL may run as another user, who must be able to reach its directory.
	if err := os.Chmod(c.Dir, 0o711); err != nil {
		return err
	}
	if err := os.Mkdir(in.dir, 0o711); err != nil {
		return err
	}
	defer os.RemoveAll(in.dir)

	c.Say("setting up %d entries", entries)
	defer in.close()
	if err := in.setUp(ctx); err != nil {
		return err
	}
	if c.Hold {
		c.Say("the files are in %s, and the member %d listens on %s and %s; interrupt to end", in.dir,
			in.member.PID(), in.member.Socket, in.member.Address)
		<-ctx.Done()
		return ctx.Err()
	}

	start, err := in.run(ctx, one("version"))
	if err != nil {
		return err
	}
	report.start[size] = start.cpu

	c.Say("timing %d rows", len(report.results))
	for _, s := range slices.DeleteFunc(sequences(), func(s sequence) bool { return !c.selects(s) }) {
		for _, r := range s {
			took, err := in.measure(ctx, r)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if err != nil {
				c.Say("FAILED %s: %v", r.name, err)
			}
			res := report.find(r.name)
			res.costs[size], res.failed = took, res.failed || err != nil
		}
	}
	return nil
}

// measure runs a row once. A repetition would hide the cost of filling a cache, which a user's one call pays.
func (in *installation) measure(ctx context.Context, r row) (cost, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	if err := in.lookUp(ctx, r); err != nil {
		return cost{}, err
	}
	pid := in.member.PID()
	before, err := in.settle(ctx)
	if err != nil {
		return cost{}, err
	}

	var command ran
	if r.call != nil {
		err = r.call(ctx, in)
	} else {
		command, err = in.run(ctx, r)
	}
	if err != nil {
		return cost{}, err
	}

	after, err := in.settle(ctx)
	if in.member.PID() != pid { // the row has restarted the member
		before.member = 0
	}
	took := cost{member: after.member - before.member, client: command.cpu}
	if r.page != "" {
		took.client = after.client - before.client
	}
	return took, err
}

// settle waits until the member is idle, because the work that an operation leaves behind is part of its cost. It
// returns the CPU time that the member and the console have used so far.
func (in *installation) settle(ctx context.Context) (used cost, err error) {
	const idle = 2 * time.Millisecond // in one interval of await
	last := -idle
	err = await(ctx, func() (err error) {
		if used.member, err = gauge.CPU(in.member.PID()); err != nil {
			return err
		}
		busy := used.member-last >= idle
		last = used.member
		if busy {
			return errors.New("the member does not become idle")
		}
		used.client, err = gauge.CPU(in.console.PID())
		return err
	})
	return used, err
}
