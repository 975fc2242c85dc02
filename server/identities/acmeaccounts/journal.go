package acmeaccounts

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"sync"
	"time"

	"countersign.io/countersign/server/authority/livesvids"
)

// The journal lets countersign check report a missed renewal after a restart. It has a header, and then a line of JSON
// for each download of a certificate. Nothing that decides access or ends a rotation needs it to be complete, so a line
// is not synced, and a failure costs no certificate.

// Journal is a file of this member. Calls do not overlap.
type Journal interface {
	// Read must return fs.ErrNotExist if Replace was never called.
	Read() ([]byte, error)
	// Replace must leave the old or the new content after a crash.
	Replace(content []byte) error
	// Append must outlive the process, but need not outlive the machine.
	Append(line []byte) error
}

const (
	journalVersion = 1
	journalSlack   = 10_000 // so many more lines than holdings may be appended before the file is compacted
)

type journalHeader struct {
	Version int       `json:"version"`
	Since   time.Time `json:"since"`
}

// journalLine is livesvids.Holding.
type journalLine struct {
	Account      string    `json:"account"`
	Client       string    `json:"client"`
	Names        []byte    `json:"names"`
	FirstName    string    `json:"first_name"`
	Authority    string    `json:"authority"`
	IssuedAt     time.Time `json:"issued_at"`
	NotAfter     time.Time `json:"not_after"`
	Fetched      time.Time `json:"fetched,omitzero"`
	FetchedUntil time.Time `json:"fetched_until,omitzero"`
}

type journal struct {
	since time.Time // from when this member remembers its certificates; set by New

	mu     sync.Mutex
	room   int       // how many lines may still be appended
	failed time.Time // when a write last failed; zero: the file is complete
}

func appendHolding(out []byte, h livesvids.Holding) []byte {
	line, _ := json.Marshal(journalLine{ // only a time beyond the year 9999 fails, and leaves an empty line
		h.Account, h.Client, h.Names[:], h.FirstName, h.Authority, h.IssuedAt, h.NotAfter, h.Fetched, h.FetchedUntil,
	})
	return append(append(out, line...), '\n')
}

// parseJournal returns the holdings that it can read, and since when they are complete; zero: they are not.
func parseJournal(content []byte) (held []livesvids.Holding, since time.Time) {
	first, rest, _ := bytes.Cut(content, []byte("\n"))
	var header journalHeader
	if json.Unmarshal(first, &header) != nil || header.Version != journalVersion {
		return nil, since
	}
	since = header.Since
	for text := range bytes.Lines(rest) {
		var x journalLine
		if json.Unmarshal(text, &x) != nil || len(x.Names) != len(livesvids.Holder{}.Names) {
			since = time.Time{}
			continue
		}
		held = append(held, livesvids.Holding{
			Holder:    livesvids.Holder{Account: x.Account, Client: x.Client, Names: [16]byte(x.Names)},
			FirstName: x.FirstName, Authority: x.Authority, IssuedAt: x.IssuedAt, NotAfter: x.NotAfter,
			Fetched: x.Fetched, FetchedUntil: x.FetchedUntil,
		})
	}
	return held, since
}

func (s *Service) openJournal() {
	j := &s.journal
	if j.since = s.cfg.Now().UTC(); s.cfg.Journal == nil {
		return
	}
	content, err := s.cfg.Journal.Read()
	absent := errors.Is(err, fs.ErrNotExist)
	if absent && s.cfg.Directory == "" {
		j.since = time.Unix(0, 0) // a member without the port has nothing to forget
		return
	}
	held, since := parseJournal(content)
	if !since.IsZero() {
		j.since = since
	} else if !absent {
		s.cfg.Log.Warn("this member's list of ACME certificates is damaged or was written by a newer version, so "+
			"countersign check may miss certificates that are not being renewed", "error", err)
	}
	s.cfg.Ledger.RestoreHoldings(held)
	s.journalWritten(s.compactJournal())
}

// compactJournal writes one line for each holding. The caller holds journal.mu, or is New.
func (s *Service) compactJournal() error {
	content, err := json.Marshal(journalHeader{journalVersion, s.journal.since})
	if err != nil {
		return err
	}
	content = append(content, '\n')
	held := s.cfg.Ledger.Holdings("")
	for _, h := range held {
		content = appendHolding(content, h)
	}
	s.journal.room = len(held) + journalSlack
	return s.cfg.Journal.Replace(content)
}

func (s *Service) journalWritten(err error) {
	if s.journal.failed = (time.Time{}); err != nil {
		s.journal.failed = s.cfg.Now()
		s.cfg.Log.Warn("cannot save the list of this member's ACME certificates", "error", err)
	}
}

// noteFetched follows Ledger.RecordFetched. After a failure it writes the whole file, at most once a minute.
func (s *Service) noteFetched(h livesvids.Holding) {
	if s.cfg.Journal == nil {
		return
	}
	j := &s.journal
	j.mu.Lock()
	defer j.mu.Unlock()
	switch {
	case j.failed.IsZero() && j.room > 0:
		j.room--
		h.Fetched, h.FetchedUntil = h.IssuedAt, h.NotAfter
		s.journalWritten(s.cfg.Journal.Append(appendHolding(nil, h)))
	case j.failed.IsZero() || s.cfg.Now().Sub(j.failed).Abs() > time.Minute:
		s.journalWritten(s.compactJournal())
	}
}
