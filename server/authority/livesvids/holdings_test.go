package livesvids

import (
	"fmt"
	"testing"
	"time"
)

func TestHoldings(t *testing.T) {
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	var saved map[string]time.Time
	writes := 0
	open := func(until map[string]time.Time) *Ledger {
		return NewLedger(Config{Until: until, Keep: func(m map[string]time.Time) error {
			saved, writes = m, writes+1
			return nil
		}})
	}
	l := open(map[string]time.Time{})
	record := func(name string) {
		h := Holding{Holder: HolderOf("a", "c", []string{name}), Authority: "x", IssuedAt: now}
		h.NotAfter = now.Add(time.Hour)
		if err := l.RecordHeld(h); err != nil {
			t.Fatal(err)
		}
	}
	for i := range maxAccountHoldings {
		record(fmt.Sprint(i))
	}
	if writes != 1 || saved["held x"].IsZero() || !l.LiveUntil("x").IsZero() {
		t.Errorf("%d writes of %v", writes, saved)
	}
	if open(saved).LiveUntil("x").Before(now.Add(time.Hour)) {
		t.Error("after a restart, nothing waits for the certificates")
	}
	if record("one more"); l.LiveUntil("x").Before(now.Add(time.Hour)) || len(l.Holdings("a")) != maxAccountHoldings {
		t.Error("a certificate without room must count by its expiry")
	}
	now = now.Add(2*time.Hour + KeepHolding)
	if record("later"); len(l.Holdings("")) != 1 {
		t.Errorf("%d holdings are left", len(l.Holdings("")))
	}
}
