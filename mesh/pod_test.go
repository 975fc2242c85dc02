package mesh

import (
	"net/netip"
	"reflect"
	"strings"
	"testing"
)

func TestParseAnnotations(t *testing.T) {
	p, err := ParseAnnotations(map[string]string{
		AnnotationProxyPort: " 5000 ", AnnotationSkipInbound: "9, 8\n9", AnnotationSkipOutbound: "",
		AnnotationProtocols: "80=http,25=server-first", AnnotationOutside: "db.legacy, 10.1.2.3/16:5432 [::1]:1 *",
	})
	const want = `{"port":5000,"skip_inbound":[8,9],"protocols":{"25":"server-first","80":"http"},` +
		`"outside":["db.legacy","10.1.0.0/16:5432","[::1/128]:1","*"]}`
	if err != nil || p.Encode() != want || p.InboundPort() != 5001 || p.ProbePort() != 5002 {
		t.Errorf("%s, %v", p.Encode(), err)
	}
	if p, err := ParseAnnotations(nil); err != nil || p.OutboundPort() != DefaultPort {
		t.Errorf("%+v, %v", p, err)
	}
}

func TestWrongAnnotations(t *testing.T) {
	all := map[string]string{}
	for name, values := range map[string][]string{
		AnnotationProxyPort:    {"", "80", "65534", "x"},
		AnnotationSkipInbound:  {"0", "65536", "1-5", "-1", strings.Repeat("1,", maxListed+1)},
		AnnotationSkipOutbound: {"http"},
		AnnotationProtocols:    {"80", "80=grpc", "=http", "80=http,80=tcp"},
		AnnotationOutside: {
			"api.example.com", "db", ":80", "*:0", "*:", "10.0.0.0/33", "fe80::1%eth0", "10.1", "::ffff:0:0/90x",
		},
	} {
		for _, value := range values {
			all[name] = value
			if _, err := ParseAnnotations(map[string]string{name: value}); err == nil {
				t.Errorf("%s: %q was accepted", name, value)
			}
		}
	}
	_, err := ParseAnnotations(all)
	for name := range all {
		if err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("%s is not named: %v", name, err)
		}
	}
}

func TestOutsideMatches(t *testing.T) {
	for _, c := range []struct {
		entry, to string
		want      bool
	}{
		{"*", "192.0.2.1:80", true},
		{"*:443", "192.0.2.1:80", false},
		{"192.0.2.0/24:80", "[::ffff:192.0.2.1]:80", true},
		{"192.0.2.0/24", "198.51.100.1:80", false},
		{"::ffff:192.0.2.1", "192.0.2.1:80", true},
		{"::ffff:192.0.2.0/120", "192.0.2.1:80", true},
		{"::/0", "192.0.2.1:80", false},
		{"fe80::/10", "[fe80::1%eth0]:80", true},
		{"db.legacy:80", "192.0.2.1:80", true},
		{"db.other", "192.0.2.1:80", false},
	} {
		var o Outside
		err := o.UnmarshalText([]byte(c.entry))
		if err != nil || o.Matches(netip.MustParseAddrPort(c.to), []Service{{"db", "legacy"}}) != c.want {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func TestDecodePod(t *testing.T) {
	p := &Pod{Port: DefaultPort, Probes: []Probe{
		{At: "/probe/0", Path: `/$(HOME)\$`, Headers: [][]string{{"a", "$$"}}},
	}}
	got, err := DecodePod(p.Encode())
	if err != nil || !reflect.DeepEqual(got, p) || strings.Contains(p.Encode(), "$") {
		t.Errorf("%s: %+v, %v", p.Encode(), got, err)
	}
	if _, err := DecodePod(`{"port":4810,"later":1}`); err != nil {
		t.Error(err)
	}
	for _, bad := range []string{
		"", "null", "{}", `{"port":65535}`, `{"port":4810} x`, `{"port":4810,"outside":[""]}`,
		`{"port":4810,"outside":[{}]}`, `{"port":4810,"outside":[null]}`, `{"port":4810,"skip_inbound":[0]}`,
		`{"port":4810,"skip_outbound":[` + strings.Repeat("1,", maxListed) + `1]}`,
	} {
		if _, err := DecodePod(bad); err == nil {
			t.Errorf("%.60s was accepted", bad)
		}
	}
}

func checkRoundTrip(t *testing.T, p *Pod) {
	text := p.Encode()
	if again, err := DecodePod(text); err != nil || again.Encode() != text || strings.Contains(text, "$") {
		t.Fatalf("%s: %+v, %v", text, again, err)
	}
}

func FuzzParseAnnotations(f *testing.F) {
	f.Add("4810", "1, 2", "80=http", "db.legacy:1 10.0.0.0/8 [2001:db8::/32]:443 ::ffff:1.2.3.0/120 *")
	f.Fuzz(func(t *testing.T, port, skipped, protocols, outside string) {
		if p, err := ParseAnnotations(map[string]string{
			AnnotationProxyPort: port, AnnotationSkipInbound: skipped, AnnotationProtocols: protocols,
			AnnotationOutside: outside,
		}); err == nil {
			checkRoundTrip(t, p)
		}
	})
}

func FuzzDecodePod(f *testing.F) {
	f.Add(`{"port":4810,"skip_inbound":[1],"protocols":{"1":"tcp"},"outside":["*:1"],"probes":[{"path":"$(A)"}]}`)
	f.Fuzz(func(t *testing.T, text string) {
		if p, err := DecodePod(text); err == nil {
			checkRoundTrip(t, p)
		}
	})
}
