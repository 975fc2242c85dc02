package audit

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// received verifies a collector's records as audit verify --collected does, and returns them without duplicates.
func (c *collector) received(t *testing.T) (seqs map[uint64]bool, rep Report) {
	t.Helper()
	v := NewVerifier(VerifyConfig{Collected: true})
	seqs = map[uint64]bool{}
	for i, m := range c.messages() {
		line := []byte(payload(t, m))
		v.Line("syslog", i+1, line)
		if r, err := Parse(line); err == nil {
			seqs[r.Seq] = true
		}
	}
	return seqs, v.Done()
}

// wantAll waits until a collector has every record of a folder, starting at from, and compares them.
func (c *collector) wantAll(t *testing.T, dir string, from uint64) {
	t.Helper()
	eventually(t, "the collector has every record", func() bool {
		seqs, _ := c.received(t)
		for _, l := range lines(t, dir) {
			if seq, _, _ := parsePrefix(bytes.TrimRight(l, "\x00\n")); seq >= from && !seqs[seq] {
				return false
			}
		}
		return true
	})
	if _, rep := c.received(t); len(rep.Faults) > 0 || rep.First != from {
		t.Errorf("from record %d on, %v", rep.First, rep.Faults)
	}
}

// TestRefusedCertificate: under TLS 1.3 the collector rejects the certificate only after the client has started
// sending. Without files there is no other record.
func TestRefusedCertificate(t *testing.T) {
	other := newCollector(t, "member.test")
	for name, version := range map[string]uint16{"TLS 1.2": tls.VersionTLS12, "TLS 1.3": tls.VersionTLS13} {
		t.Run(name, func(t *testing.T) {
			col := newCollector(t, "logs.test")
			pool := x509.NewCertPool()
			pool.AddCert(col.cert.Leaf)
			col.stop()
			col.config = &tls.Config{
				Certificates: []tls.Certificate{col.cert}, ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: pool,
				MaxVersion: version,
			}
			col.listen(t, col.addr)
			sink, err := Syslog(SyslogConfig{Address: col.addr, Member: "m1", TLS: &tls.Config{
				RootCAs: pool, ServerName: "logs.test",
				GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
					return &other.cert, nil
				},
			}})
			if err != nil {
				t.Fatal(err)
			}
			l := startAnyhow(t, "", func(c *Config) {
				c.Deadline = 50 * time.Millisecond
				c.Outputs = []Output{{Name: "syslog", Required: true, Sink: sink}}
			})
			for i := range 20 {
				if err := l.Record(context.Background(), event(i)); !errors.Is(err, identity.ErrUnavailable) {
					t.Fatalf("decision %d counts as recorded: %v", i, err)
				}
			}
			eventually(t, "it says why", func() bool {
				err := l.Ready()
				return err != nil && strings.Contains(err.Error(), "certificate")
			})
			l.stop()
			if m := col.messages(); len(m) > 0 {
				t.Errorf("%d messages arrived", len(m))
			}
		})
	}
}

// TestHungUp: whatever a collector had not read when it hung up is sent again, from the files or without any.
func TestHungUp(t *testing.T) {
	for name, dir := range map[string]string{"files": privateDir(t), "no files": ""} {
		t.Run(name, func(t *testing.T) {
			col := newCollector(t, "logs.test")
			l := start(t, dir, func(c *Config) {
				c.Outputs = []Output{{Name: "syslog", Required: true, Sink: col.sink(t, "logs.test", col.cert.Leaf)}}
			})
			for round := range 3 {
				record(t, l.Log, 30)
				// The collector stops reading, and then exits with unread data in its buffers.
				slow := make(chan struct{})
				col.set(func() { col.slow = slow })
				record(t, l.Log, 30)
				col.stop()
				col.set(func() { col.slow = nil })
				close(slow)
				col.listen(t, col.addr)
				if err := l.Record(context.Background(), event(round)); err != nil {
					t.Fatal(err)
				}
			}
			l.stop()
			l.mu.Lock()
			last := l.head.seq
			l.mu.Unlock()
			seqs, rep := col.received(t)
			if uint64(len(seqs)) != last || len(rep.Faults) > 0 {
				t.Errorf("%d records of %d arrived: %v", len(seqs), last, rep.Faults)
			}
		})
	}
}

// TestRestartWithoutCollector: pending records are sent by the next run that reaches the collector, however the last
// one ended.
func TestRestartWithoutCollector(t *testing.T) {
	col, dir := newCollector(t, "logs.test"), privateDir(t)
	with := func(c *Config) {
		c.MaxSize = MaxLine
		c.Outputs = []Output{{Name: "syslog", Mark: "syslog", Sink: col.sink(t, "logs.test", col.cert.Leaf)}}
	}
	l := start(t, dir)
	record(t, l.Log, 20)
	l.stop()
	from := uint64(len(lines(t, dir))) + 1 // a new collector gets no earlier records
	l = start(t, dir, with)
	record(t, l.Log, 20)
	eventually(t, "they arrive", func() bool { return len(col.messages()) > 20 })
	col.stop()
	record(t, l.Log, 300)
	l.stop()
	for range 2 {
		l = start(t, dir, with)
		record(t, l.Log, 100)
		l.stop()
	}
	raw, err := os.ReadFile(markPath(dir, "syslog"))
	if err != nil {
		t.Fatal(err)
	}
	col.listen(t, col.addr)
	l = start(t, dir, with)
	record(t, l.Log, 1)
	l.stop()
	col.wantAll(t, dir, from)
	wantClean(t, dir, nil)
	// A crash leaves an older mark: some records come twice, none is missing. The same holds if the mark cannot be
	// read.
	for _, left := range []string{string(raw), "no JSON"} {
		if err := os.WriteFile(markPath(dir, "syslog"), []byte(left), 0o600); err != nil {
			t.Fatal(err)
		}
		l = start(t, dir, with)
		record(t, l.Log, 1)
		l.stop()
		if left == "no JSON" {
			from = 1
			if seqs, _ := col.received(t); !seqs[1] {
				t.Error("without a mark it does not send all there is")
			}
			break
		}
		col.wantAll(t, dir, from)
	}
	// Nothing is sent again after a clean shutdown.
	n := len(col.messages())
	l = start(t, dir, with)
	l.stop()
	if m := col.messages()[n:]; len(m) != 2 || !strings.Contains(m[0], string(LogOpened)) {
		t.Errorf("%d messages more", len(m))
	}
}

// TestGapHasAName: the log names the records that retention deleted before the collector got them.
func TestGapHasAName(t *testing.T) {
	col, dir := newCollector(t, "logs.test"), privateDir(t)
	with := func(c *Config) {
		c.MaxSize = MaxLine
		c.Outputs = []Output{{Name: "syslog", Mark: "syslog", Sink: col.sink(t, "logs.test", col.cert.Leaf)}}
	}
	l := start(t, dir, with)
	l.stop()
	col.stop()
	l = start(t, dir, with)
	record(t, l.Log, 400)
	l.stop()
	files, err := listFiles(dir)
	if err != nil || len(files) < 3 {
		t.Fatal(files, err)
	}
	for _, f := range files[:2] {
		if err := os.Remove(filepath.Join(dir, fileName(f))); err != nil {
			t.Fatal(err)
		}
	}
	// A stop waits only briefly for the collector, so it may not have confirmed all of the first run.
	confirmed, err := loadMark(dir, "syslog", files[2])
	if err != nil || confirmed > 3 {
		t.Fatal(confirmed, err)
	}
	col.listen(t, col.addr)
	l = start(t, dir, with)
	var gap *Record
	eventually(t, "the log names what is missing", func() bool {
		for _, r := range l.durable(t, LogRecovered) {
			if r.Details.Get("missed_from") != "" {
				gap = r
			}
		}
		return gap != nil
	})
	l.stop()
	if to := strconv.FormatUint(files[2]-1, 10); gap.Details.Get("missed_to") != to ||
		gap.Details.Get("missed_from") != strconv.FormatUint(confirmed+1, 10) {
		t.Errorf("it says that %s to %s are missing, and %s is the last",
			gap.Details.Get("missed_from"), gap.Details.Get("missed_to"), to)
	}
}

// TestMark covers a mark from another release, one from a lost log, and one that cannot be saved.
func TestMark(t *testing.T) {
	sample, err := os.ReadFile("testdata/sent.json")
	if err != nil {
		t.Fatal(err)
	}
	dir := privateDir(t)
	for _, tc := range []struct {
		raw    string
		newest uint64
		want   uint64
		fails  bool
	}{
		{"", 7, 7, false}, {string(sample), 7, 5, false}, {`{"version":1,"seq":9}`, 7, 7, false},
		{`{"version":2,"seq":5}`, 7, 0, true}, {"{", 7, 0, true},
	} {
		path := markPath(dir, "x")
		os.Remove(path)
		if tc.raw != "" {
			if err := os.WriteFile(path, []byte(tc.raw), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		got, err := loadMark(dir, "x", tc.newest)
		if got != tc.want || (err != nil) != tc.fails {
			t.Errorf("%q: %d, %v", tc.raw, got, err)
		}
		if _, err := os.Stat(path); err != nil {
			t.Error(fmt.Errorf("%q: it is not kept: %w", tc.raw, err))
		}
	}
	if _, err := loadMark(filepath.Join(dir, "none"), "x", 7); err == nil {
		t.Error("no error for a folder that is not there")
	}
}

// A mark beyond the end of the log must not cover the records that get those numbers later.
func TestMarkBeyondTheLog(t *testing.T) {
	dir := privateDir(t)
	if err := saveMark(dir, "x", 1000); err != nil {
		t.Fatal(err)
	}
	for _, newest := range []uint64{7, 500} { // two starts while the collector is away
		if got, err := loadMark(dir, "x", newest); got != 7 || err != nil {
			t.Errorf("with %d records the collector is said to have %d: %v", newest, got, err)
		}
	}
}
