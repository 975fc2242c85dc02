package member

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// notices returns the places and problems of a check's findings, all of which must be notices.
func (m *member) notices(t *testing.T, check string) (out string) {
	t.Helper()
	res, err := adminv1.NewCheckupClient(m.adminConn(t)).Examine(t.Context(), &adminv1.ExamineRequest{})
	if err != nil {
		t.Fatal(err)
	}

	for _, f := range res.Findings {
		if f.Check != check {
			continue
		}
		if f.Severity != "notice" {
			t.Errorf("got %v, want a notice", f)
		}
		out += f.Where + ": " + f.What + "\n"
	}
	return out
}

func TestUnloadedSettingsAreNamed(t *testing.T) {
	c := testConfig(t, "jwt_ttl: 2m")
	c.Backup.Key = "" // as in the files below
	dir := filepath.Dir(c.DataDir)
	file, shared := filepath.Join(dir, "server.yaml"), filepath.Join(dir, "shared.yaml")
	if err := os.WriteFile(shared, []byte("jwt_ttl: 3m\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := openClose(t, c); err != nil { // a first start would stop, because the file is missing
		t.Fatal(err)
	}
	m, _, _ := startMember(t, c, func(m *member) { m.configPath = file })

	common := fmt.Sprintf("version: 1\ntrust_domain: example.org\nname: ca-1\nlisten: %s\nhealth: %s\n"+
		"data_dir: %s\nadmin_socket: %s\nseal: {key: '%s'}\n", c.Listen, c.Health, c.DataDir, c.AdminSocket, c.Seal.Key)
	for settings, want := range map[string]string{
		"jwt_ttl: 2m": "",
		"# the same\njwt_ttl: 120s\nca: {rotation: auto}\nshared_addresses: []": "",
		"jwt_ttl: 2m\njoin_token_file: " + filepath.Join(dir, "used"):           "",
		"jwt_ttl: 2m\nbakup: {}": "", // next-start warns
		"":                       "jwt_ttl",
		"jwt_ttl: 2m\nlog: {level: debug}\nshared_addresses: [192.0.2.1]": "shared_addresses, log.level",
		"shared_file: " + shared: "shared_file, jwt_ttl",
	} {
		if err := os.WriteFile(file, []byte(common+settings+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}

		_, got, _ := strings.Cut(m.notices(t, "unloaded-settings"), "A restart would change ")
		if strings.TrimSpace(got) != want {
			t.Errorf("with %q, check names %q, want %q", settings, got, want)
		}
	}
}
