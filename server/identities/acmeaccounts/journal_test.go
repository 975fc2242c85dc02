package acmeaccounts

import (
	"bytes"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"testing"
	"time"

	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/identities/issuance"
)

type memoryJournal struct {
	content []byte
	fail    error // of writes; Append then writes half of its line
}

func (j *memoryJournal) Read() ([]byte, error) {
	if j.content == nil {
		return nil, fs.ErrNotExist
	}
	return j.content, nil
}

func (j *memoryJournal) Replace(content []byte) error {
	if j.fail == nil {
		j.content = content
	}
	return j.fail
}

func (j *memoryJournal) Append(line []byte) error {
	if j.fail != nil {
		line = line[:len(line)/2]
	}
	j.content = append(j.content, line...)
	return j.fail
}

func day(n int) time.Time { return time.Date(2030, 1, n, 0, 0, 0, 0, time.UTC) }

func startOn(j Journal, now *time.Time) *Service {
	return New(Config{
		Self:     peers.Self{Now: func() time.Time { return *now }, Log: slog.New(slog.DiscardHandler)},
		Settings: Settings{Journal: j, Directory: "https://ca.test/acme/directory"},
		Ledger:   livesvids.NewLedger(livesvids.Config{Until: map[string]time.Time{}}),
	})
}

func download(t *testing.T, s *Service, name string) {
	now := s.cfg.Now()
	h := livesvids.Holding{Holder: livesvids.HolderOf("shop", "c",
		[]string{name}), IssuedAt: now, NotAfter: now.Add(time.Hour)}
	if err := s.cfg.Ledger.RecordHeld(h); err != nil {
		t.Fatal(err)
	}
	s.Fetched(&issuance.ACMECertificate{Holding: h})
}

func sampleJournal(t testing.TB) []byte {
	content, err := os.ReadFile("testdata/acme.journal")
	if err != nil {
		t.Fatal(err)
	}
	return content
}

func TestJournalSample(t *testing.T) {
	sample, now := sampleJournal(t), day(5)
	for name, row := range map[string]struct {
		content []byte
		held    int
		since   time.Time
	}{
		"whole":   {sample, 1, day(1)},
		"torn":    {append(bytes.Clone(sample), `{"acc`...), 1, now},
		"newer":   {bytes.Replace(sample, []byte(`"version":1`), []byte(`"version":2`), 1), 0, now},
		"missing": {nil, 0, now},
	} {
		j := &memoryJournal{content: row.content}
		startOn(j, &now) // which compacts it
		s := startOn(j, &now)
		held := s.cfg.Ledger.Holdings("")
		if len(held) != row.held || !s.journal.since.Equal(row.since) {
			t.Errorf("%s: %v since %v, want %d since %v", name, held, s.journal.since, row.held, row.since)
		}
		// The lifetime was lowered: the earlier certificate lasts longer, and the later one needs renewal.
		for _, h := range held {
			if !h.NotAfter.Equal(day(9)) || !h.FetchedUntil.Equal(day(4)) || h.FirstName != "a.shop.test" {
				t.Errorf("%s: %+v", name, h)
			}
		}
	}
}

func TestJournalIsBoundedAndRepaired(t *testing.T) {
	j, now := new(memoryJournal), day(1)
	s := startOn(j, &now)
	for range journalSlack + 5 {
		download(t, s, "a")
	}
	if n := bytes.Count(j.content, []byte("\n")); n > 10 {
		t.Errorf("one holder has %d lines", n)
	}
	j.fail = errors.New("the disk is full")
	download(t, s, "b")
	j.fail, now = nil, now.Add(2*time.Minute)
	download(t, s, "c")
	s = startOn(j, &now)
	if held := s.cfg.Ledger.Holdings(""); len(held) != 3 || !s.journal.since.Equal(day(1)) {
		t.Errorf("after a failed write: %v since %v", held, s.journal.since)
	}
}

// Whatever a start reads, the next one reads as much.
func FuzzJournal(f *testing.F) {
	f.Add(sampleJournal(f))
	f.Fuzz(func(t *testing.T, content []byte) {
		j, now := &memoryJournal{content: content}, day(5)
		first, second := startOn(j, &now).cfg.Ledger.Holdings(""), startOn(j, &now).cfg.Ledger.Holdings("")
		if len(first) != len(second) {
			t.Errorf("first %v, then %v", first, second)
		}
	})
}
