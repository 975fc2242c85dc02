package secrets

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"countersign.io/countersign/identity"
)

type countingRig struct {
	*rig
	rereads []string
}

func (c *countingRig) CountReread(reader *identity.X509SVID, name string, _ uint64, once bool) {
	if once {
		name += " once"
	}
	c.with(func() { c.rereads = append(c.rereads, fmt.Sprint(reader.ID.Path(), " ", name)) })
}

func TestEveryDeliveryIsRecordedOrCounted(t *testing.T) {
	bubble(t, func(r *rig) {
		c := &countingRig{rig: r}
		synctest.Wait() // Run uses the source only once a name is followed
		r.source = c
		want := func(why, rereads string) {
			t.Helper()
			r.with(func() {
				if got := strings.Join(c.rereads, ", "); got != rereads {
					t.Errorf("%s: got %q, want %q", why, got, rereads)
				}
				c.rereads = nil
			})
		}
		r.put("a", "one", 0)
		r.wantGet("w", "a", "one", nil)
		r.wantGet("other", "a", "one", nil)
		want("the member records each workload's first read", "")
		r.wantGet("w", "a", "one", nil)
		want("the member confirms the value", "/w a once")

		first, second := r.watch("w", "a"), r.watch("w", "a")
		first.want("one", nil)
		second.want("one", nil)
		want("two processes watch", "/w a, /w a")
		r.tell("a")
		first.want("one", nil)
		want("the agent asks again, and delivers nothing", "")
		r.put("a", "two", 0)
		r.tell("a")
		first.want("two", nil)
		second.want("two", nil)
		want("one record for two deliveries", "/w a")

		r.with(func() { r.down = identity.ErrUnavailable })
		r.wantGet("w", "a", "two", nil)
		want("no member answers", "/w a once")
		r.with(func() { r.down = nil })
		r.put("a", "", 0)
		r.wantGet("w", "a", "", identity.ErrDenied)
		want("a refusal is no read", "")
	})
}
