// Package browser opens a secret link on the desktop without showing it to other users.
package browser

import (
	"fmt"
	"html"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
)

// Available reports whether there is a desktop. It is false for root: under sudo the desktop is another user's, and a
// browser should not run as root.
func Available() bool {
	if runtime.GOOS == "darwin" || runtime.GOOS == "windows" {
		return os.Geteuid() != 0 && os.Getenv("SSH_CONNECTION") == ""
	}
	return os.Geteuid() != 0 && (os.Getenv("DISPLAY") != "" || os.Getenv("WAYLAND_DISPLAY") != "")
}

// Open gives the opener a private file that leads to the link, because every local user can read a process's
// arguments. remove deletes the file.
func Open(link string) (remove func(), err error) {
	switch runtime.GOOS {
	case "darwin":
		return openBrowser("open", link)
	case "windows":
		return openBrowser("explorer", link)
	}
	return openBrowser("xdg-open", link)
}

// privateFolder prefers the home folder on Linux. A browser in a snap has a /tmp of its own, and may read the home
// folder except for its hidden names.
func privateFolder() (string, error) {
	const name = "countersign-link-"
	if home, err := os.UserHomeDir(); err == nil && runtime.GOOS == "linux" {
		if dir, err := os.MkdirTemp(home, name); err == nil {
			return dir, nil
		}
	}
	return os.MkdirTemp("", name)
}

func openBrowser(opener, link string) (remove func(), err error) {
	dir, err := privateFolder()
	if err != nil {
		return nil, fmt.Errorf("creating a temporary directory for the browser link: %w", err)
	}
	remove = func() { _ = os.RemoveAll(dir) } // the link in it is dead by then
	file := filepath.Join(dir, "open.html")
	page := fmt.Sprintf(`<!DOCTYPE html><html lang="en"><meta charset="utf-8"><title>Countersign</title>
<meta http-equiv="refresh" content="0; url=%s"><a href="%[1]s">Continue</a>
`, html.EscapeString(link))
	cmd := exec.Command(opener, file)
	detach(cmd)
	if err = os.WriteFile(file, []byte(page), 0o600); err == nil {
		err = cmd.Start()
	}
	if err != nil {
		remove()
		return nil, fmt.Errorf("opening a browser: %w", err)
	}
	// The opener may last as long as the browser, and the link is printed in case it fails.
	go func() { _ = cmd.Wait() }()
	return remove, nil
}
