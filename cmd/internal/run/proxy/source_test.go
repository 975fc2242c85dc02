package proxy

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"
)

func TestDefaultSource(t *testing.T) {
	hosts := func(_ context.Context, _, host string) (found []netip.Addr, _ error) {
		known := map[string]string{"db-1": "::1 ::ffff:127.0.1.1", "ip6-localhost": "::1", "db.shop": "192.0.2.7"}
		for ip := range strings.FieldsSeq(known[host]) {
			found = append(found, netip.MustParseAddr(ip))
		}
		if found == nil {
			return nil, errors.New("no such host")
		}
		return found, nil
	}

	const refused = "add the option source=::1"
	for target, want := range map[string]string{
		"127.0.0.1:80":                  "127.0.0.1:80 from 127.0.0.6",
		"127.0.0.2:80":                  "127.0.0.2:80 from 127.0.0.6",
		"[::ffff:127.0.0.1]:80":         "127.0.0.1:80 from 127.0.0.6",
		"0.0.0.0:80":                    "127.0.0.1:80 from 127.0.0.6",
		"localhost:80":                  "127.0.0.1:80 from 127.0.0.6",
		"LocalHost.:80":                 "127.0.0.1:80 from 127.0.0.6",
		"db-1:80":                       "127.0.1.1:80 from 127.0.0.6",
		"127.0.0.1:80,source=127.0.0.1": "127.0.0.1:80 from 127.0.0.1",
		"[::1]:80,source=::1":           "[::1]:80 from ::1",
		"192.0.2.7:80":                  "192.0.2.7:80",
		"db.shop:80":                    "db.shop:80",
		"not-yet-known:80":              "not-yet-known:80",
		"[::1]:80":                      refused,
		"[::1%lo]:80":                   refused,
		"[::]:80":                       refused,
		"ip6-localhost:80":              refused,
	} {
		r := must(parseRoute(":8443="+target, false))
		if err := chooseSources(t.Context(), []*route{r}, hosts); err != nil {
			if want != refused || !strings.Contains(err.Error(), want) {
				t.Errorf("target %s: error %q, want %q", target, err, want)
			}
			continue
		}

		got := r.target.String()
		if r.in.Source.IsValid() {
			got += " from " + r.in.Source.String()
		}
		if got != want {
			t.Errorf("target %s: the proxy calls %s, want %s", target, got, want)
		}
	}

	outbound := must(parseRoute("127.0.0.1:1=[::1]:8443,"+dbID, true))
	if err := chooseSources(t.Context(), []*route{outbound}, hosts); err != nil || outbound.in.Source.IsValid() {
		t.Errorf("an outbound route has the source %s (%v), want none", outbound.in.Source, err)
	}
}
