package stall

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func TestOldestRunningOperationCounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Monitor
		expect := func(want string) {
			t.Helper()
			if got := fmt.Sprint(m.Check(5 * time.Second)); got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
		endWrite := m.Begin("a write")
		time.Sleep(4 * time.Second)
		expect("<nil>")
		endRead := m.Begin("a read")
		time.Sleep(6 * time.Second)
		m.Begin("a quick call")()
		expect("a write has hung for 10s")
		endWrite()
		expect("a read has hung for 6s")
		endRead()
		expect("<nil>")
	})
}
