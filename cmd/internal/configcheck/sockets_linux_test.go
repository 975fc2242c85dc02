package configcheck

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestSocketsThatNoStartCanBind(t *testing.T) {
	const kube = "servers: ['ca:8443']\nbundle_file: /nowhere/b\nattest: {kube: {cluster: main}}\n"
	broker := func(path string) string {
		return "drafts: {broker: {socket: " + path + ", allow: ['spiffe://example.org/b']}}\n"
	}
	csi := func(path string) string { return "csi: {node: n1, socket: " + path + "}\n" }
	long := "/" + strings.Repeat("x", 107)
	for _, c := range []struct{ settings, refusal, warning string }{
		{settings: "socket: /nowhere/a\n" + broker("/nowhere/b") + csi("/nowhere/c/c")},
		{settings: "socket: /nowhere/a/\n", refusal: "socket: /nowhere/a/ is a directory path"},
		{settings: "socket: /nowhere/a/..\n", refusal: "is a directory path"},
		{settings: broker("/nowhere/b/"), refusal: "drafts.broker.socket: /nowhere/b/ is a directory path"},
		{settings: broker(long), refusal: "drafts.broker.socket: the path is too long for a Unix socket (108 bytes"},
		{settings: csi(long), refusal: "csi.socket: the path is too long for a Unix socket (108 bytes"},
		{settings: "socket: /nowhere/a\n" + broker("/nowhere//a"), refusal: "socket and drafts.broker.socket are both"},
		{settings: "socket: /nowhere/a\n" + csi("/nowhere/a"), refusal: "socket and csi.socket are both"},
		{settings: broker("/nowhere/b") + csi("/nowhere/b"), refusal: "csi.socket and drafts.broker.socket are both"},
		{settings: "more_sockets: [/nowhere/spire/]\n", warning: "more_sockets has a path that the agent cannot"},
	} {
		file := filepath.Join(t.TempDir(), "agent.yaml")
		text := "version: 1\ntrust_domain: example.org\n" + kube + c.settings
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		r, err := Agent(file)
		switch {
		case c.refusal != "":
			if err == nil || !strings.Contains(err.Error(), c.refusal) {
				t.Errorf("%q: got %v, want a refusal with %q", c.settings, err, c.refusal)
			}
		case err != nil:
			t.Errorf("%q: got %v, want no refusal", c.settings, err)
		case !strings.Contains(strings.Join(r.Warnings, "\n"), c.warning):
			t.Errorf("%q: got the warnings %q, want %q", c.settings, r.Warnings, c.warning)
		}
	}
}
