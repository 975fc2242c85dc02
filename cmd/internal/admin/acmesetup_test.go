package admin

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// TestACMESetup checks the choices in the text. TestACMEHosts runs it with the real clients.
func TestACMESetup(t *testing.T) {
	for _, c := range []struct {
		name, challenge string
		ttl             time.Duration
		want            []string
	}{
		{"*.shop.test", "http-01", 24 * time.Hour, []string{
			"--standalone -d www.shop.test", "OnUnitInactiveSec=3600s", "renew --days 0", "certificatesDuration: 168",
			"-o roots.new https://ca.test:9443/roots.pem", "\n  email shop_ID@www.shop.test\n",
		}},
		{"**.shop.test", "dns-01", 168 * time.Hour, []string{
			"--dns-PROVIDER -d www.shop.test", "renew --days 3",
			"REQUESTS_CA_BUNDLE=/etc/countersign/all-roots.pem certbot certonly",
		}},
		{"shop.test", "tls-alpn-01", 6 * time.Hour, []string{
			"--tls -d shop.test", "--alpn", "tlsChallenge", "MDCheckInterval 1800s", "certificatesDuration: 24",
		}},
		{"10.0.0.9", "http-01", time.Hour, []string{"--ip-address 10.0.0.9", `ipAddresses: ["10.0.0.9"]`}},
		{"shop.test", "none", 8 * time.Second, []string{
			"--webroot /var/lib/acme.sh", "OnUnitInactiveSec=1s", "certificatesDuration: 1\n",
		}},
	} {
		x := &adminv1.ACMEAccount{Name: "shop", Challenges: []string{c.challenge}, Ttl: durationpb.New(c.ttl)}
		if x.DnsNames = []string{c.name}; net.ParseIP(c.name) != nil {
			x.DnsNames, x.IpAddresses = nil, x.DnsNames
		}
		text := acmeSetup(&adminv1.ACMEBinding{
			Directory: "https://ca.test:9443/acme/directory", KeyId: "shop_ID", HmacKey: "SECRET", Account: x,
		})
		for _, want := range c.want {
			if !strings.Contains(text, want) {
				t.Errorf("%s, %v: the text lacks %q", c.challenge, c.ttl, want)
			}
		}
		if left := regexp.MustCompile(`\{[A-Z0-9_]+\}`).FindString(text); left != "" {
			t.Errorf("%s was not filled in", left)
		}
		scripts := regexp.MustCompile(`(?s)\ncat >.*?\nEOF`).FindAllString(text, -1)
		if len(scripts) == 0 || strings.Contains(strings.Join(scripts, ""), "SECRET") {
			t.Errorf("the key is in a file that others can read: %q", scripts)
		}
	}
}

// certbot and lego renew with the names of the last certificate, and count its common name among them.
func TestACMESetupWithACommonName(t *testing.T) {
	for commonName, name := range map[string]string{
		"": "www.shop.test", "app_shop": "www.shop.test", "DB.shop.test": "db.shop.test",
	} {
		text := acmeSetup(&adminv1.ACMEBinding{Account: &adminv1.ACMEAccount{
			Name: "shop", DnsNames: []string{"*.shop.test"}, Challenges: []string{"http-01"}, CommonName: commonName,
			Ttl: durationpb.New(24 * time.Hour),
		}})
		if want := "-d " + name + " --filename " + name; !strings.Contains(text, want) {
			t.Errorf("%q: the text lacks %q", commonName, want)
		}
	}
}

// The timer reloads the servers once for each change of the roots, and again if that has failed.
func TestACMETimerReloadsOnNewRoots(t *testing.T) {
	dir := t.TempDir()
	const standIns = `curl() { echo "$ROOTS" >roots.new; }
systemctl() { case "$*" in '-q is-active nginx') ;; -q*) false ;; *) echo "$*"; $RELOAD ;; esac; }
`
	local := strings.NewReplacer("/etc/countersign", ".", "/etc/ssl/certs/ca-*.crt", "")
	scripts := regexp.MustCompile(`(?s)cat >/etc/countersign/(acme-r\w+\.sh) <<'EOF'\n(.*?)EOF`)
	for _, m := range scripts.FindAllStringSubmatch(acmeSetupText, -1) {
		if err := os.WriteFile(filepath.Join(dir, m[1]), []byte(standIns+local.Replace(m[2])), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for i, c := range []struct{ roots, reload, want string }{
		{"a", "true", "reload nginx\n"}, {"a", "true", ""},
		{"b", "false", "reload nginx\n"}, {"b", "true", "reload nginx\n"}, {"b", "true", ""},
	} {
		cmd := exec.CommandContext(t.Context(), "sh", "-e", "acme-roots.sh")
		cmd.Dir, cmd.Env = dir, append(os.Environ(), "ROOTS="+c.roots, "RELOAD="+c.reload)
		out, err := cmd.CombinedOutput()
		if string(out) != c.want || (err == nil) != (c.reload == "true") {
			t.Errorf("run %d: got %q, %v; want %q", i+1, out, err, c.want)
		}
	}
}
