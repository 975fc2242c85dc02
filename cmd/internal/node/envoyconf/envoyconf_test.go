package envoyconf

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"go.yaml.in/yaml/v3"

	runproxy "countersign.io/countersign/cmd/internal/run/proxy"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

func TestBootstrapQuotes(t *testing.T) {
	const odd = "/a\"b'\n- c: {$NAME} #\\ \u00e9\u2028"
	text, err := Bootstrap{
		Socket: odd + "1", Admin: "unix:" + odd + "2", Inbound: []string{":1=127.0.0.1:2,xfcc,rbac=" + odd + "3"},
		Outbound: []string{"unix:" + odd + "4=db:1,spiffe://a/b"},
	}.YAML(t.Context())
	var parsed any
	if err := errors.Join(err, yaml.Unmarshal([]byte(text), &parsed)); err != nil {
		t.Fatal(err)
	}
	for i := range 4 {
		if !strings.Contains(fmt.Sprint(parsed), fmt.Sprint("path:", odd, i+1)) {
			t.Errorf("path %d is changed in\n%s", i+1, text)
		}
	}
}

func TestBootstrapServerName(t *testing.T) {
	for options, want := range map[string]string{
		"":                                "",
		",mesh":                           "mesh.countersign.invalid",
		",mesh=db.shop:80,protocol=http2": "80.db.shop.mesh.countersign.invalid",
	} {
		b := Bootstrap{Socket: "/s", AnyUser: true, Outbound: []string{"127.0.0.1:1=db:2,spiffe://a/b" + options}}
		text, err := b.YAML(t.Context())
		var parsed struct {
			Resources struct {
				Clusters []struct {
					Socket struct {
						TLS struct{ SNI string } `yaml:"typed_config"`
					} `yaml:"transport_socket"`
				}
			} `yaml:"static_resources"`
		}
		if err := errors.Join(err, yaml.Unmarshal([]byte(text), &parsed)); err != nil {
			t.Fatal(err)
		}
		if got := parsed.Resources.Clusters[1].Socket.TLS.SNI; got != want {
			t.Errorf("the options %q give the server name %q, want %q", options, got, want)
		}
		if got := strings.Contains(text, "TCP_QUICKACK"); got != (want != "") {
			t.Errorf("the options %q set TCP_QUICKACK: %t, want %t", options, got, !got)
		}
	}
}

func TestBootstrapRefuses(t *testing.T) {
	in := func(options string) []string { return []string{":1=127.0.0.1:2" + options} }
	for says, b := range map[string]Bootstrap{
		"is required":          {},
		"controls Envoy":       {Inbound: in(""), Admin: "127.0.0.1:9901"},
		"exact SPIFFE ID":      {Inbound: in(""), ID: "web"},
		"proxy-protocol":       {Inbound: in(",proxy-protocol")},
		"in the option rbac=":  {Inbound: in(",rbac=file")},
		"xfcc needs HTTP":      {Inbound: in(",xfcc,protocol=tcp")},
		"allow-remote-callers": {Outbound: []string{":1=db:2,spiffe://a/b"}},
	} {
		b.Socket = "/s"
		if _, err := b.YAML(t.Context()); !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), says) {
			t.Errorf("got %v, want %q", err, says)
		}
	}
}

func TestBootstrapAdmitsEveryUserOnlyIfAsked(t *testing.T) {
	t.Setenv(runproxy.UsersVariable, "") // it is a choice for the proxy, but not one that Envoy could enforce
	tcp, socket := []string{"127.0.0.1:1=db:2,spiffe://a/b"}, []string{"unix:/db=db:2,spiffe://a/b"}

	_, err := Bootstrap{Socket: "/s", Outbound: tcp}.YAML(t.Context())
	if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), "unix:/PATH") {
		t.Errorf("a TCP listener gives the error %v, want a refusal that names unix:/PATH", err)
	}

	for want, b := range map[string]Bootstrap{
		`{path: "/db", mode: 384}`: {Outbound: socket},
		`"127.0.0.1"`:              {Outbound: tcp, AnyUser: true},
		`port_value: 1}`:           {Outbound: tcp, RemoteCallers: true},
	} {
		b.Socket = "/s"
		if text, err := b.YAML(t.Context()); err != nil || !strings.Contains(text, want) {
			t.Errorf("%+v gives the error %v, want a bootstrap with %s", b, err, want)
		}
	}
}

// RBAC lets the leading segments of these paths settle a rule, so the evaluator must do so too.
func TestDotlessPathsAreSettled(t *testing.T) {
	set := intention.NewSet([]*identity.Intention{{
		From: "spiffe://a/b", To: "spiffe://a/b", Action: identity.Allow, HTTP: []identity.HTTPMatch{{Path: "/a/*"}},
	}})
	parts := []string{"", "/", ".", "b", ";", "%2F", "%2e", "%25", "2e", "%5c", "%20", "%c0", "%00", "?", "#"}
	dotless, matched := regexp.MustCompile("^"+dotlessPath+"$"), 0
	for n := range 15 * 15 * 15 * 15 {
		path := "/a/" + parts[n%15] + parts[n/15%15] + parts[n/225%15] + parts[n/3375]
		if !dotless.MatchString(path) {
			continue
		}
		matched++
		r := intention.NewRequest("GET", path, "", nil)
		q := intention.Query{From: "spiffe://a/b", To: "spiffe://a/b", Request: &r}
		if d := set.Decide(q, time.Time{}); d.Verdict != intention.Allowed {
			t.Fatalf("%s: %s", path, d.Reason)
		}
	}
	if matched < 1000 {
		t.Errorf("only %d paths match", matched)
	}
}

func TestKeptFileFollowsTheClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		now, to := time.Now(), spiffeid.RequireFromString("spiffe://a/web")
		allow := func(id string, end time.Time) *identity.Intention {
			return &identity.Intention{
				ID: id, From: "spiffe://a/*", To: "spiffe://a/*", Action: identity.Allow, ExpiresAt: end,
			}
		}
		rules := runproxy.Rules{To: to, ValidUntil: now.Add(time.Hour), Set: intention.NewSet([]*identity.Intention{
			allow("lasting", time.Time{}), allow("brief", now.Add(time.Second)), allow("long", now.Add(9*time.Hour)),
		})}
		x := &exporter{RBAC: RBAC{
			Out: filepath.Join(t.TempDir(), "f.json"), Port: 1, Timeout: time.Second,
			Log: slog.New(slog.DiscardHandler),
		}}
		allows := func(want int) {
			t.Helper()
			synctest.Wait()
			if data, _ := os.ReadFile(x.Out); len(data) == 0 || strings.Count(string(data), "ALLOW") != want {
				t.Errorf("want %d allows in %s", want, data)
			}
		}
		ctx, stop := context.WithCancel(t.Context())
		latest := make(chan runproxy.Rules)
		go func() { _ = x.keep(ctx, latest) }()
		latest <- rules
		allows(3)
		time.Sleep(time.Second)
		allows(2)
		time.Sleep(time.Hour)
		allows(0)
		rules.ValidUntil = now.Add(2 * time.Hour)
		latest <- rules
		allows(2)
		stop()
		allows(1)
	})
}
