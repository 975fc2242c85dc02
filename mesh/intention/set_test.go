package intention

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/oldtext"
)

const web, db = "spiffe://a.org/ns/shop/sa/web", "spiffe://a.org/ns/shop/sa/db"

var now = time.Unix(2e9, 0)

// setOf reads rules from web to db, such as "allow; deny GET /a x-a=1 80 shadow". Their IDs count from 0.
func setOf(text string) *Set {
	var rules []*identity.Intention
	for i, line := range strings.FieldsFunc(text, func(r rune) bool { return r == ';' }) {
		words := strings.Fields(line)
		r := &identity.Intention{ID: strconv.Itoa(i), From: web, To: db, Action: identity.Action(words[0])}
		var m identity.HTTPMatch
		for _, w := range words[1:] {
			name, value, isHeader := strings.Cut(w, "=")
			switch port, _ := strconv.Atoi(w); {
			case port > 0:
				r.Ports = append(r.Ports, uint16(port))
			case w == "shadow":
				r.Shadow = true
			case w == "expired":
				r.ExpiresAt = now
			case w == "everyone":
				r.From, r.To = "spiffe://a.org/*", "spiffe://a.org/*"
			case isHeader:
				m.Headers = append(m.Headers, identity.HeaderMatch{Name: name, Value: value})
			case w[0] == '/':
				m.Path = w
			default:
				m.Method = w
			}
		}
		if m.String() != "*" {
			r.HTTP = []identity.HTTPMatch{m}
		}
		rules = append(rules, r)
	}
	return NewSet(rules)
}

// queryOf reads "" (the connection), "garbage" or "GET /a X-A=1", all to port 80.
func queryOf(text string) Query {
	q := Query{From: web, To: db, Port: 80}
	if words := strings.Fields(text); len(words) == 1 {
		q.Request = &Request{}
	} else if len(words) > 1 {
		header := map[string][]string{}
		for _, w := range words[2:] {
			name, value, _ := strings.Cut(w, "=")
			header[name] = append(header[name], value)
		}
		r := &http.Request{ProtoMajor: 1, Method: words[0], RequestURI: words[1], Host: "DB.shop:80", Header: header}
		if header["Host"] != nil {
			r.Host = header["Host"][0]
		}
		q.Request = new(Normalize(r, ""))
	}
	return q
}

func TestDenialsKeepTheirReleasedReasons(t *testing.T) {
	// TestDecide shows that decisions carry these constants.
	oldtext.RuleDenies.Check(t, ReasonDenied)
	oldtext.NoRule.Check(t, ReasonNoRule)
	oldtext.NotHTTP.Check(t, ReasonNotHTTP)
	oldtext.Ambiguous.Check(t, ReasonAmbiguous)
}

func TestDecide(t *testing.T) {
	for _, c := range []struct{ rules, query, rule, reason string }{
		{"", "", "", ReasonNoRule},
		{"allow; allow", "", "0", ReasonAllowed},
		{"allow 81; allow expired; allow shadow", "", "", ReasonNoRule},
		{"allow 80; deny everyone", "", "1", ReasonDenied},
		{"allow; deny expired; deny shadow; deny 81", "", "0", ReasonAllowed},
		{"deny /a", "", "", ReasonNoRule},
		{"allow GET /a/*", "", "0", ReasonHTTPRules},
		{"allow GET /a/*", "GET /a/7?x=..", "0", ReasonAllowed},
		{"allow GET /a/*", "GET /a", "", ReasonNoRule},
		{"allow GET /a/*", "GET /ab", "", ReasonNoRule},
		{"allow GET /a/*", "GET /A/7", "", ReasonNoRule},
		{"allow GET /a/*", "PUT /a/7", "", ReasonNoRule},
		{"allow GET /a/*", "GET /a/../b", "", ReasonAmbiguous},
		{"allow GET /a/*", "garbage", "", ReasonNotHTTP},
		{"allow GET /a/*; allow", "", "1", ReasonAllowed},
		{"allow GET /a/*; allow GET", "GET //b", "1", ReasonAllowed},
		{"allow; deny PUT", "garbage", "1", ReasonNotHTTP},
		{"allow; deny PUT", "GET //b", "0", ReasonAllowed},
		{"allow; deny /a", "GET //b", "1", ReasonAmbiguous},
		{"allow; deny /a/*", "GET /b/queues/%2F", "0", ReasonAllowed},
		{"allow; deny /a/*", "GET /b/cart;jsessionid=1", "0", ReasonAllowed},
		{"allow; deny /a/*", "GET /A./%2F", "1", ReasonAmbiguous},
		{"allow; deny /a/*", "GET /a;b/c", "1", ReasonAmbiguous},
		{"allow; deny /a/*", "GET /%20//a", "1", ReasonAmbiguous},
		{"allow; deny /a/*", "GET /b/..;/a", "1", ReasonAmbiguous},
		{"allow; deny /a/b/c", "GET /a/b%2Fc", "1", ReasonAmbiguous},
		{"allow; deny /a/b/c", "GET /a/c/%2F", "0", ReasonAllowed},
		{"allow; deny /a", "GET /a/;b", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /a/b/;c", "0", ReasonAllowed},
		{"allow; deny PUT /a", "GET //a", "0", ReasonAllowed},
		{"allow; deny PUT /a", "PUT //a", "1", ReasonAmbiguous},
		{"allow; deny PUT", "PUT //a", "1", ReasonDenied},
		{"allow /a/*", "GET /a/b/%2F", "0", ReasonAllowed},
		{"allow /a/*", "GET /A/b/%2F", "", ReasonAmbiguous},
		{"allow /a/*", "GET /a%2Fb", "", ReasonAmbiguous},
		{"allow /a/*", "GET /a/%2F%252e%252e/b", "", ReasonAmbiguous},
		{"allow /a/", "GET /a/;b", "", ReasonAmbiguous},
		{"allow /p/*", "GET /p/a SCRIPT_NAME=/p", "", ReasonNoRule},
		{"allow /p/*; allow /a", "GET /p/a Script_name=/p/", "0", ReasonAllowed},
		{"allow /p/*", "GET /p/a X-Forwarded-Prefix=/shop", "0", ReasonAllowed},
		{"allow /p/*", "GET /p/shop X-Forwarded-Prefix=/shop X-Script-Name=/ Script_name=", "0", ReasonAllowed},
		{"allow /p/*", "GET /p/x/a Script_name=/x", "", ReasonAmbiguous},
		{"allow GET", "GET /p/x/a Script_name=/x", "0", ReasonAllowed},
		{"allow; deny /a", "GET /xa X-Script-Name=/x", "1", ReasonDenied},
		{"allow; deny /a", "GET /x/y/a Script_name=/x X-Script-Name=/y", "1", ReasonDenied},
		{"allow; deny /a", "GET /%58/a X-Forwarded-Prefix=/x", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /x,/y/a X-Script-Name=/x X-Script-Name=/y", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /,/y/a X-Script-Name=/,/y", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /x/a X-Script-Name=,,,,,,,,,,/x", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET http://db/x/a X-Script-Name=http://db/x", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /x%25a X-Script-Name=/x%", "1", ReasonAmbiguous},
		{"allow /p/*", "GET /p/a X-Forwarded-Prefix=/my%20app", "0", ReasonAllowed},
		{"allow; deny /a", "GET /my%20app/a X-Forwarded-Prefix=/my%20app", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /x/a X-Forwarded-Prefix=/%78", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /x/a X-Forwarded-Prefix=/y%2C/x", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /b Path_info=/a", "1", ReasonDenied},
		{"allow; deny /a", "GET /b X-Forwarded-Proto=http://db/a?", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /b X-Forwarded-Host=db/a#", "1", ReasonAmbiguous},
		{"allow; deny /a", "GET /b X-Forwarded-Uri=/a X-Forwarded-Proto=https", "0", ReasonAllowed},
		{"allow; deny host=a", "GET / X-Original-Host=a", "1", ReasonDenied},
		{"allow; deny host=a", "GET / X-Host=a", "1", ReasonDenied},
		{"allow; deny host=a", "GET / X-Forwarded-Server=a", "1", ReasonDenied},
		{"allow host=db.shop", "GET / X-Forwarded-Host=db.shop X-Forwarded-Server=edge", "0", ReasonAllowed},
		{"allow POST /a/*", "POST /a/b Host=tmp%2Fa.sock", "0", ReasonAllowed},
		{"allow POST", "POST /a/b Host=/tmp/a.sock", "0", ReasonAllowed},
		{"allow; deny /a/*", "POST /b Host=db/a", "1", ReasonAmbiguous},
		{"allow host=a", "POST / Host=%61", "", ReasonNoRule},
		{"allow; deny host=a", "POST / Host=%61", "1", ReasonDenied},
		{"allow; deny GET /a", "head /%41/", "1", ReasonDenied},
		{"allow; deny /a/*", "GET /a", "1", ReasonDenied},
		{"allow; deny /a/*", "GET /ab", "0", ReasonAllowed},
		{"allow; deny /a./*", "GET /a./b", "1", ReasonDenied},
		{"allow; deny /a/*", "GET /a%20/b", "1", ReasonDenied},
		{"allow; deny /a/*", "GET /b/c%20%2312..pdf", "0", ReasonAllowed},
		{"allow; deny /a", "GET /a%3Fb/c", "1", ReasonDenied},
		{"allow; deny /a", "GET /a...%3Bb", "1", ReasonDenied},
		{"allow /a", "GET /a%23b", "", ReasonNoRule},
		{"allow POST", "POST /?_method=DELETE", "", ReasonNoRule},
		{"allow POST; allow PUT", "POST / X-Http-Method=put", "0", ReasonAllowed},
		{"allow; deny /a", "GET /b X-Original-Url=/a", "1", ReasonDenied},
		{"allow /*", "CONNECT /", "", ReasonTunnel},
		{"allow", "CONNECT /", "0", ReasonAllowed}, // nobody parses the connection
		{"allow GET", "GET /%", "", ReasonMalformed},
		{"allow x-forwarded-client-cert=", "GET / X-Forwarded-Client-Cert=a", "", ReasonNoRule},
		{"allow upgrade=", "GET / Connection=upgrade Upgrade=websocket", "0", ReasonAllowed},
		{"allow upgrade=", "GET / Connection=upgrade Upgrade=h2c", "", ReasonNoRule},
		{"allow x-a=1", "GET / X-A=1 Connection=x-a", "", ReasonNoRule},
		{"allow; deny x-a=1", "GET / X-A=1 Connection=x-a", "1", ReasonDenied},
		{"allow x-a=1", "GET / X-A=1", "0", ReasonAllowed},
		{"allow x-a=1", "GET / X-A=1 X-A=2", "", ReasonNoRule},
		{"allow x-a=1", "GET / X-A=1 X_a=2", "", ReasonNoRule},
		{"allow x-a=", "GET / X_a=1", "", ReasonNoRule},
		{"allow; deny x-a=b", "GET / X_a=c,B", "1", ReasonDenied},
		{"allow; deny x-a=b", "GET / X-A=bb", "0", ReasonAllowed},
		{"allow host=db.shop", "GET /", "0", ReasonAllowed},
		{"allow; deny host=a", "GET / X-Forwarded-Host=b,c:80 Forwarded=for=a;host=b", "0", ReasonAllowed},
		{"allow; deny host=a", "GET / X_Forwarded_Host=b,A:80", "1", ReasonDenied},
		{"allow; deny host=a", `GET / Forwarded=for=b;Host="a:80"`, "1", ReasonDenied},
		{"allow host=db.shop", "GET / X-Forwarded-Host=admin", "", ReasonNoRule},
		{"allow host=db.shop", "GET / Forwarded=for=a;host=db.shop", "0", ReasonAllowed},
		{"allow host=a", "GET / X-Forwarded-Host=a", "", ReasonNoRule},
		{"allow host=db", "GET /", "", ReasonNoRule},
		{"allow; deny host=db.shop", "GET /", "1", ReasonDenied},
	} {
		want := map[string]Verdict{ReasonAllowed: Allowed, ReasonHTTPRules: PerRequest}[c.reason]
		d := setOf(c.rules).Decide(queryOf(c.query), now)
		if d.Verdict != want || d.RuleID() != c.rule || d.Reason != c.reason {
			t.Errorf("%+v: got %v by %q: %s", c, d.Verdict, d.RuleID(), d.Reason)
		}
	}
}

func TestLeadOf(t *testing.T) {
	for raw, want := range map[string]string{
		"/a/b/%2F": "/a/b/", "/%61/b;c/d": "/a/", "/a//b/c": "/a/", `/a/b\c`: "/a/", "/a/%252F": "/a/", "//a": "/",
		"/a/caf%E9.txt": "/a/", "/a/%2F/.git/v1...v2": "/a/", "/a/b%3F/c/%2F": "/a/",
		"/a/%2F/%E6%96%87.%E6%96%87": "/a/", "": "", "*": "",
	} {
		if got := leadOf(raw); got != want {
			t.Errorf("%s: got %q, want %q", raw, got, want)
		}
	}
	for _, dots := range []string{
		".", "..", "...", "b..", "%2e%2E", ".%2e", "%252e%252e", "%25252525252e", "%%32%65%%32%65", "%u002e%u002e",
		"%25u002e", "%c0%ae%c0%ae", "%c0%2e", "%e0%80%ae", "%f0%80%80%ae", "%ef%bc%8e%ef%bc%8e", "%e2%80%a5", ".%00.",
		".%09.", ".+.", "..%20", "..%ff", "..%ef%bc%8f", "%zz/%2e%2e",
	} {
		for _, around := range [][2]string{
			{"/", "/b"}, {"/", ""}, {"%2f", "%2fb"}, {`\`, `\b`}, {"/", ";c/b"}, {";", "#"},
		} {
			if raw := "/a/b/c" + around[0] + dots + around[1]; leadOf(raw) != "" {
				t.Errorf("%s: got %q, want none", raw, leadOf(raw))
			}
		}
	}
}

func TestShadow(t *testing.T) {
	for _, c := range []struct{ rules, query, want string }{
		{"allow; deny shadow", "", "denied 1"},
		{"allow; allow shadow", "", "allowed 1"},
		{"deny; allow shadow", "", "denied 0"},
		{"allow; deny /a shadow", "", "per-request 0"},
		{"allow; allow /a shadow", "", "per-request 1"},
		{"allow; deny /a shadow", "GET /a", "denied 1"},
		{"allow; deny /a shadow", "GET /b", "allowed 0"},
	} {
		if d := setOf(c.rules).Shadow(queryOf(c.query), now); fmt.Sprint(d.Verdict, " ", d.RuleID()) != c.want {
			t.Errorf("%+v: got %v by %q", c, d.Verdict, d.RuleID())
		}
	}
}

func TestExplain(t *testing.T) {
	set := setOf("allow 81; allow PUT; deny expired; deny shadow; allow; deny everyone; deny /a")
	_, considered := set.Explain(queryOf("GET /a"), now)
	got := ""
	for _, c := range considered {
		got += fmt.Sprintf("%s:%s ", c.Rule.ID, c.Part)
	}
	if got != "5:decides 4:beaten 6:agrees 3:shadow 2:expired 1:other-request 0:other-port " {
		t.Error(got)
	}
}

func TestNextExpiry(t *testing.T) {
	set := setOf("allow; allow expired")
	if before, at := set.NextExpiry(now.Add(-1)), set.NextExpiry(now); !before.Equal(now) || !at.IsZero() {
		t.Errorf("just before the end: %v; at the end: %v", before, at)
	}
}

// crowds returns sets of 10,000 rules that differ in one respect each. All allow "GET /orders/80/items" to port 80.
func crowds() map[string]*Set {
	sets := map[string]*Set{}
	for name, vary := range map[string]func(*identity.Intention, int){
		"sources":      func(r *identity.Intention, i int) { r.From += identity.Pattern(fmt.Sprint(i)) },
		"destinations": func(r *identity.Intention, i int) { r.To += identity.Pattern(fmt.Sprint(i, "/*")) },
		"ports":        func(r *identity.Intention, i int) { r.Ports = []uint16{uint16(i)} },
		"paths": func(r *identity.Intention, i int) {
			r.HTTP = []identity.HTTPMatch{{Method: "GET", Path: fmt.Sprintf("/orders/%d/*", i)}}
		},
	} {
		rules := []*identity.Intention{{
			From: "spiffe://a.org/ns/shop/*", To: "spiffe://a.org/*", Action: identity.Allow,
			HTTP: []identity.HTTPMatch{{Path: "/orders/*", Headers: []identity.HeaderMatch{{Name: "x-a"}}}},
		}}
		for i := 1; i < 10000; i++ {
			rules = append(rules, &identity.Intention{ID: fmt.Sprint(i), From: web, To: db, Action: identity.Allow})
			vary(rules[i], i)
		}
		sets[name] = NewSet(rules)
	}
	return sets
}

func TestDecideDoesNotAllocate(t *testing.T) {
	q := queryOf("GET /orders/80/items X-A=1")
	for name, set := range crowds() {
		var d Decision
		if n := testing.AllocsPerRun(10, func() { d = set.Decide(q, now) }); n != 0 || d.Verdict != Allowed {
			t.Errorf("%s: %v with %v allocations", name, d.Verdict, n)
		}
	}
}

func BenchmarkDecide(b *testing.B) {
	q := queryOf("GET /orders/80/items X-A=1")
	for name, set := range crowds() {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				set.Decide(q, now)
			}
		})
	}
}
