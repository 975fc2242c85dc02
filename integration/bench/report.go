package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/integration/bench/gauge"
)

// machine is where and when the figures were taken, and what the same machine needs for the cryptography alone.
type machine struct {
	cpu, kernel, goVersion, commit string
	cores                          int
	memory                         string
	date                           time.Time
	took                           time.Duration
	load                           string // at the run's end
	steal                          float64
	withoutPGO                     bool
	sign, verify, create           time.Duration
}

func (b *bench) describe(ctx context.Context) machine {
	m := machine{
		date: b.started.UTC(), took: time.Since(b.started).Round(time.Second), cores: runtime.NumCPU(),
		goVersion: runtime.Version(), withoutPGO: b.withoutPGO,
	}
	m.cpu = field("/proc/cpuinfo", "model name")
	m.memory = field("/proc/meminfo", "MemTotal")
	if data, err := os.ReadFile("/proc/sys/kernel/osrelease"); err == nil {
		m.kernel = strings.TrimSpace(string(data))
	}
	if data, err := os.ReadFile("/proc/loadavg"); err == nil {
		m.load = strings.Join(strings.Fields(string(data))[:3], " ")
	}
	if out, err := exec.CommandContext(ctx, "git", "describe", "--tags", "--always", "--dirty").Output(); err == nil {
		m.commit = strings.TrimSpace(string(out))
	}
	m.steal = b.host.Stolen()
	m.sign, m.verify, m.create = gauge.Primitives()
	return m
}

func field(file, name string) string {
	data, err := os.ReadFile(file)
	if err != nil {
		return ""
	}
	for line := range strings.SplitSeq(string(data), "\n") {
		if k, v, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(k) == name {
			return strings.TrimSpace(v)
		}
	}
	return ""
}

// print shows this run's figures beside their bars, with the details that the page leaves out.
func (b *bench) print(w io.Writer, m machine) {
	fmt.Fprintf(w, "\n%s.\n\n", m)
	tableHead(w, "key", "measurement", "bar", "moonshot", "measured", "verdict")
	var details, short strings.Builder
	for _, r := range b.rows {
		if !b.only.MatchString(r.key) {
			continue
		}
		res := b.results[r.key]
		verdict := res.verdict()
		fmt.Fprintf(w, "| %s | %s | %s | %s | %s | %s |\n",
			r.key, r.what, cmp.Or(r.bar, "-"), cmp.Or(r.moonshot, "-"), res.measured(), verdict)
		if !strings.HasPrefix(verdict, "meets") && verdict != "no bar" {
			fmt.Fprintf(&short, "%s: %s\n", r.key, verdict)
		}
		if res != nil {
			if res.peer != "" {
				fmt.Fprintf(&details, "- %s: %s\n", r.key, res.peer)
			}
			for _, note := range res.notes {
				fmt.Fprintf(&details, "- %s: %s\n", r.key, note)
			}
		}
	}
	fmt.Fprintf(w, "\n%s\nAfter the run: one P-256 signature %.0f us, one verification %.0f us, "+
		"x509.CreateCertificate %.0f us.\n\n%s", details.String(), us(m.sign), us(m.verify), us(m.create),
		cmp.Or(short.String(), "Nothing is short of its bar.\n"))
}

func (m machine) String() string {
	return fmt.Sprintf("%s, %d cores, %s RAM, Linux %s, %s, %s, commit %s; run of %s, load average at its end %s, "+
		"%.1f %% of CPU time stolen by the host meanwhile",
		m.cpu, m.cores, m.memory, m.kernel, m.goVersion, m.date.Format("2006-01-02 15:04 MST"), m.commit,
		m.took, m.load, m.steal)
}

// measuredOn is the sentence that names the machine in a part that make scale writes.
func (m machine) measuredOn() string {
	text := fmt.Sprintf("Machine: %s.", m.brief())
	if m.steal >= busyHost {
		text += fmt.Sprintf(" The host took %.0f %% of the CPU time.", m.steal)
	}
	return text
}

// brief describes the machine and the day for the readers of the docs.
func (m machine) brief() string {
	kib, _ := strconv.ParseFloat(strings.TrimSuffix(m.memory, " kB"), 64)
	kernel, _, _ := strings.Cut(m.kernel, "-")
	compiler := m.goVersion
	if m.withoutPGO {
		compiler += " without PGO"
	}
	return fmt.Sprintf("%s, %d cores, %.0f GiB of memory, Linux %s, %s",
		m.cpu, m.cores, kib/(1<<20), kernel, compiler)
}
