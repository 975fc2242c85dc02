package mesh

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func TestIsStrict(t *testing.T) {
	for label, want := range map[string]bool{"": false, Permissive: false, Strict: true, "Permissive": true} {
		if IsStrict(label) != want {
			t.Errorf("%q: want %v", label, want)
		}
	}
}

func TestServiceNames(t *testing.T) {
	s, err := ParseService("db-1.shop")
	if err != nil || s != (Service{"db-1", "shop"}) {
		t.Fatal(s, err)
	}
	if _, err := spiffeid.FromString(s.OutsideID(spiffeid.RequireTrustDomainFromString("a.test"))); err != nil {
		t.Error(err)
	}
	for _, bad := range []string{
		"", "db", "db.", ".shop", "db.shop.svc", "DB.shop", "-db.shop", "db-.shop", "d_b.shop", "d/b.shop",
		strings.Repeat("a", 64) + ".shop",
	} {
		if _, err := ParseService(bad); err == nil {
			t.Errorf("%q was accepted", bad)
		}
	}
	name := s.GatewayName(5432)
	if got, port, ok := ParseGatewayName(name); !ok || got != s || port != 5432 || !IsServerName(name) {
		t.Errorf("%s: %v %d %v", name, got, port, ok)
	}
	for _, bad := range []string{ServerName, "0" + name, "x." + name, name + ".", s.GatewayName(0), "80.db.shop"} {
		if _, _, ok := ParseGatewayName(bad); ok {
			t.Errorf("%q was accepted", bad)
		}
	}
	if !IsServerName(ServerName) || IsServerName("x"+ServerName) || IsServerName(ServerName+".test") {
		t.Error("IsServerName does not compare whole labels")
	}
}

func TestKeys(t *testing.T) {
	for want, k := range map[string]Key{
		"dialled/192.0.2.1:80":           {Dialled: netip.MustParseAddrPort("[::ffff:192.0.2.1]:80")},
		"dialled/[fe80::1]:80":           {Dialled: netip.MustParseAddrPort("[fe80::1%eth0]:80")},
		"source/2001:db8::1":             {Source: netip.MustParseAddr("2001:DB8:0::1")},
		"namespace/shop":                 {Namespace: "shop"},
		"export/1.db.shop." + ServerName: {Export: "1.db.shop." + ServerName},
	} {
		if got, err := ParseKey(k.String()); err != nil || got.String() != want {
			t.Errorf("%s: %v, %v", want, got, err)
		}
	}
	for _, bad := range []string{
		"", "namespace/", "namespace/a/b", "export/", "export/db.shop", "source/::ffff:192.0.2.1",
		"source/fe80::1%eth0", "source/2001:DB8::1", "dialled/192.0.2.1", "dialled/192.0.2.1:080", "other/x",
	} {
		if _, err := ParseKey(bad); err == nil {
			t.Errorf("%q was accepted", bad)
		}
	}
}

func FuzzParseKey(f *testing.F) {
	for _, s := range []string{"dialled/[::1]:80", "source/192.0.2.1", "namespace/a", "export/1.a.b." + ServerName} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		if k, err := ParseKey(s); err == nil && (k.String() != s || len(s) > 200) || err != nil && k != (Key{}) {
			t.Fatalf("%+v, %v", k, err)
		}
	})
}
