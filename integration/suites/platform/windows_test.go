//go:build integration

package platform

import (
	"bufio"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

// TestWindows runs the admin program for Windows under Wine, against a member on Linux. Each step builds on the last.
func TestWindows(t *testing.T) {
	harness.Slow(t, "wine")
	needHost(t)
	pc := startWine(t, harness.Built(t, harness.BuildWindows))
	pc.OK("countersign version | grep windows/amd64")
	pc.exits(5, "countersign status", "members run only on Linux")

	w := newMember(t)
	pc.checkLogin(w)
	pc.checkApply(w)
	pc.checkConsole(w)
	pc.checkSVIDFiles(w)
	pc.checkBackups(w)
	pc.checkTerminal()

	pc.OK("countersign logout")
	pc.exits(4, "countersign entry list", "not logged in")
}

// TestWindowsCheckout covers "go install" in a checkout by Git for Windows, whose default is to end lines with CRLF.
// The program embeds the chart, so the checksum of the configuration would differ from that of other builds.
func TestWindowsCheckout(t *testing.T) {
	harness.Slow(t)
	const file = "deploy/chart/templates/_helpers.tpl"
	text, err := exec.Command("git", "-c", "core.autocrlf=true", "cat-file", "--filters", "HEAD:"+file).Output()
	must(t, err)
	if !strings.Contains(string(text), "\n") || strings.Contains(string(text), "\r") {
		t.Errorf("%s begins with %.200q, want lines that end with LF alone", file, text)
	}
}

// newMember starts a cluster of one member on this machine.
func newMember(t *testing.T) *harness.World {
	return harness.NewWorldOf(t, harness.Bin, 1, "", func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
}

// wine is a shell in which countersign is the program for Windows. Its working directory is C:\My files.
type wine struct {
	*harness.Terminal
	drive string // C:\, as the test sees it
}

// startWine starts Wine's services in a chroot. They end with their PID namespace, and write only to its /tmp, so that
// all tests can share the tool.
func startWine(t *testing.T, programs string) wine {
	root, tmp := cluster.Tool("wine/root"), t.TempDir()
	copyInto(t, tmp, programs+"/countersign.exe")
	must(t, os.WriteFile(tmp+"/countersign", []byte("#!/bin/sh\nexec wine /tmp/countersign.exe \"$@\"\n"), 0o755))
	// Without those two libraries, Wine does not offer to download Mono and Gecko.
	env := []string{
		"PATH=/tmp:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8", "HOME=/tmp", "USER=alice", "WINEPREFIX=/tmp/wine",
		"WINEDEBUG=-all", "WINEDLLOVERRIDES=mscoree,mshtml=", `WINEPATH=C:\bin`,
	}

	const script = `mount --bind "$1" "$0/tmp"
		mount -t devpts devpts "$0/dev/pts"
		mount -t proc proc "$0/proc"
		exec chroot "$0" sh -ec 'mkdir $WINEPREFIX; wineserver --persistent; wine wineboot --init >&2
			echo started; cat'`
	services := exec.CommandContext(t.Context(), "unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", script,
		root, tmp)
	services.Env, services.Stderr = env, t.Output()
	_, err := services.StdinPipe() // cat ends when the test's process does
	must(t, err)
	firstLine(t, services)

	namespaces := fmt.Sprintf("/proc/%d/ns/", services.Process.Pid)
	pc := wine{drive: tmp + "/wine/drive_c", Terminal: &harness.Terminal{
		T: t, Ctx: t.Context(), Env: env, Enter: func(f func() error) error { return f() },
		Launcher: []string{
			"nsenter", "--mount=" + namespaces + "mnt", "--pid=" + namespaces + "pid_for_children", "chroot", root,
			"env", "--chdir=/tmp/wine/drive_c/My files",
		},
	}}
	must(t, os.Mkdir(pc.drive+"/My files", 0o755))
	return pc
}

// firstLine starts a command that has the test's context, and waits for the first line of its standard output.
func firstLine(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	out, err := cmd.StdoutPipe()
	must(t, err)
	must(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // the context has killed it

	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		t.Fatalf("%s printed %q and then %v, want a line", cmd, line, err)
	}
	return strings.TrimSpace(line)
}

// command prepares a line that runs beside the test.
func (pc wine) command(line string) *exec.Cmd {
	argv := slices.Concat(pc.Launcher, []string{"bash", "-c", line})
	cmd := exec.CommandContext(pc.Ctx, argv[0], argv[1:]...)
	cmd.Env, cmd.Stderr = pc.Env, pc.T.Output()
	return cmd
}

// write creates a file below C:\, with the line endings of Windows.
func (pc wine) write(path, text string) {
	pc.T.Helper()
	pc.writeBytes(path, []byte(strings.ReplaceAll(text, "\n", "\r\n")))
}

func (pc wine) writeBytes(path string, data []byte) {
	pc.T.Helper()
	path = filepath.Join(pc.drive, path)
	must(pc.T, os.MkdirAll(filepath.Dir(path), 0o755))
	harness.WriteFile(pc.T, path, data)
}

// exits runs a line that must end with the code, and print the text to either stream.
func (pc wine) exits(code int, line, text string) {
	pc.T.Helper()
	out, faults, err := pc.Run(fmt.Sprintf("%s; test $? = %d", line, code))
	if err != nil || !strings.Contains(out+faults, text) {
		pc.T.Fatalf("%s printed %q, want the exit code %d and %q", line, out+faults, code, text)
	}
}

// fetch returns the response and the body of the page that a link leads to.
func fetch(t *testing.T, browser *http.Client, link string) (*http.Response, string) {
	t.Helper()
	res, err := browser.Get(link)
	must(t, err)
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	must(t, err)
	return res, string(body)
}

func (pc wine) checkLogin(w *harness.World) {
	t, provider := pc.T, idptest.New(pc.T)
	caFile := filepath.Join(t.TempDir(), "ca.pem")
	harness.WriteFile(t, caFile, provider.CA)
	w.MustAdmin("idp", "add", "company", "--issuer", provider.URL, "--ca-file", caFile, "--client-id", "cli")
	var bundle struct {
		Pin string `json:"ca_pin"`
	}
	must(t, json.Unmarshal([]byte(w.MustAdmin("bundle", "show", "-o", "json")), &bundle))

	first := "countersign login " + w.Members[0].Address + " --device --ca-pin "
	pc.exits(4, first+"sha256:"+strings.Repeat("0", 64), "does not chain to your CA pin")
	pc.Refuses(first+bundle.Pin, `no group of "alice@example.org"`)
	w.MustAdmin("role", "bind", "platform", "--idp", "company", "--group", "platform", "--role", "reader")
	pc.exits(0, first+bundle.Pin, "Logged in as alice@example.org with the role reader")
	pc.OK("ls ../users/*/AppData/Roaming/countersign/contexts/127.0.0.1-*.json")

	// The second login replaces the context's file, and gets its code by a redirect to a port of the program.
	w.MustAdmin("role", "bind", "platform", "--idp", "company", "--group", "platform", "--role", "security",
		"--replace")
	link := firstLine(t, pc.command("countersign login --no-open 2>&1 | grep --line-buffered ^https:"))
	trust := &tls.Config{RootCAs: harness.PoolOf(t, caFile)}
	_, page := fetch(t, &http.Client{Transport: &http.Transport{TLSClientConfig: trust}}, link)
	if !strings.Contains(page, "You can close this page") {
		t.Fatalf("the browser shows %q, want the end of the login", page)
	}
	w.Eventually("the session has the new role", func() error {
		_, _, err := pc.Run("countersign whoami | grep 'Role: *security'")
		return err
	})
}

func (pc wine) checkApply(w *harness.World) {
	// Notepad may begin a file with a byte-order mark, and the > of Windows PowerShell writes UTF-16.
	pc.write("My files/conf/entries.yaml", "\ufeffentries:\n  - spiffe_id: spiffe://example.org/web\n"+
		"    selectors: [k8s:cluster:test, k8s:ns:shop, k8s:sa:web]\n")
	intentions := "\ufeffintentions:\r\n" +
		"  - {from: spiffe://example.org/client, to: spiffe://example.org/web, action: allow}\r\n"
	wide, err := binary.Append(nil, binary.LittleEndian, utf16.Encode([]rune(intentions)))
	must(pc.T, err)
	pc.writeBytes("My files/conf/Équipe/INTENTIONS.YML", wide)

	const flags = ` -f 'C:\My files\conf\' --owner git --prune`
	pc.exits(7, "countersign diff"+flags, "spiffe://example.org/client")
	pc.exits(0, "countersign apply"+flags, "spiffe://example.org/web")
	pc.exits(0, "countersign diff"+flags, "")
	pc.exits(0, `countersign export --owner git | countersign diff -f - --owner git --prune`, "")
	if got := w.MustAdmin("intention", "list"); !strings.Contains(got, "client") {
		pc.T.Errorf("the member has the intentions\n%s\nwant the one from the file", got)
	}

	pc.write("My files/conf/Équipe/wrong.yaml", "entries:\n  - spife_id: spiffe://example.org/db\n")
	pc.exits(2, `countersign apply -f '.\conf'`, `conf\Équipe\wrong.yaml:2`)
}

func (pc wine) checkConsole(w *harness.World) {
	// This stands in for the desktop. It keeps the page that the program asks it to open.
	t := pc.T
	pc.write("bin/explorer.bat", "@copy %1 C:\\opened.html\n")
	link := firstLine(t, pc.command("exec countersign console"))
	w.Eventually("the desktop gets the link", func() error {
		_, _, err := pc.Run("grep -qF " + link + " ../opened.html")
		return err
	})

	cookies, err := cookiejar.New(nil)
	must(t, err)
	browser := &http.Client{Jar: cookies}
	overview, _ := fetch(t, browser, link)
	for path, want := range map[string]string{
		"overview?wait": "example.org", "entries?wait": "/web", "rules?wait": "/client", "/static/console.css": "color",
	} {
		address, err := overview.Request.URL.Parse(path)
		must(t, err)
		res, page := fetch(t, browser, address.String())
		if res.StatusCode != http.StatusOK || !strings.Contains(page, want) {
			t.Errorf("%s has the status %d, want 200 and %q in:\n%s", path, res.StatusCode, want, page)
		}
	}
	if again, _ := fetch(t, http.DefaultClient, link); again.StatusCode != http.StatusForbidden {
		t.Errorf("a second use of the link has the status %d, want 403", again.StatusCode)
	}
}

// checkSVIDFiles writes an SVID over an earlier one, and connects with it. Windows reports the mode 0666 for its key.
func (pc wine) checkSVIDFiles(w *harness.World) {
	const mint = `countersign x509 mint --id spiffe://example.org/job --write 'svid\job'`
	pc.exits(0, mint, `svid\job\key.pem`)
	pc.exits(0, mint, `svid\job\key.pem`)
	list := `countersign entry list --svid-bundle 'svid\job\bundle.pem' --member ` + w.Members[0].Address
	pc.exits(4, list+` --svid 'svid\job'`, "spiffe://example.org/job is not an admin")

	// Windows discards what it has received when a connection is reset, so the member's reason may not arrive.
	other := newMember(pc.T)
	other.MustAdmin("x509", "mint", "--id", "spiffe://example.org/job", "--write", pc.drive+"/My files/stranger")
	pc.Refuses(list+" --svid stranger", "the member at "+w.Members[0].Address)
}

func (pc wine) checkBackups(w *harness.World) {
	w.SetBackupKey()
	const save = `countersign backup save 'C:\My files\first.backup'`
	pc.exits(0, save, "Saved a backup")
	pc.exits(1, save, "use --force")
	pc.exits(0, save+" --force", "Saved a backup")
	w.MustAdmin("backup", "inspect", pc.drive+"/My files/first.backup", "--key", w.BackupKey())

	// The credentials are where AWS's own tools keep them on Windows, which has no variable HOME.
	bucket := standin.New(pc.T)
	pc.write("My files/bucket.pem", harness.TextOf(pc.T, bucket.CAFile))
	upload := fmt.Sprintf("SSL_CERT_FILE=bucket.pem countersign backup save 's3://%s/second?endpoint=%s&region=here'",
		standin.Name, bucket.URL)
	pc.exits(2, upload, "no credentials found")
	pc.write("users/alice/.aws/credentials",
		"[default]\naws_access_key_id = "+standin.ID+"\naws_secret_access_key = any\n")
	pc.exits(0, upload, "Saved a backup")
	if got := bucket.Names(); !slices.Equal(got, []string{"second"}) {
		pc.T.Errorf("the bucket has %q, want the backup", got)
	}
}

// checkTerminal reads Wine's trace of the calls, because Wine's console does not interpret escape sequences.
func (pc wine) checkTerminal() {
	const setsMode = `SetConsoleMode \([0-9A-F]+,7\)` // the default mode is 3, and escape sequences add 4
	pc.OK("WINEDEBUG=-all,+console script -qec 'countersign version 2>trace' /dev/null")
	pc.OK("grep -E '" + setsMode + "' trace")
}
