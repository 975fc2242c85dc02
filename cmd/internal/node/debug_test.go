package node

import (
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest"
)

// TestDebug asks processes that wait for an agent, and have no health port.
func TestDebug(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(0)) // a proxy changes these
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	absent := "unix://" + filepath.Join(t.TempDir(), "absent.sock")
	for program, flags := range map[string]string{
		"proxy": "--inbound 127.0.0.1:0=127.0.0.1:1", "gateway": "--listen 127.0.0.1:0",
	} {
		t.Run(program, func(t *testing.T) {
			ctx, stop := context.WithCancel(t.Context())
			ended := make(chan struct{})
			go func() {
				defer close(ended)
				args := append(strings.Fields(program+" --drain 0 "+flags), "--endpoint", absent)
				clitest.InProcess(newRoot)(ctx, args, nil, io.Discard, io.Discard)
			}()
			defer func() { stop(); <-ended }()
			code, out, errOut := cli.ExitUnavailable, "", ""
			for code == cli.ExitUnavailable { // until it has opened its socket
				select {
				case <-ended:
					t.Fatal("it has ended")
				case <-time.After(10 * time.Millisecond):
				}
				code, out, errOut = command("debug", "--pid", fmt.Sprint(os.Getpid()), "--duration=1s", "--write=-")
			}
			archive, err := gzip.NewReader(strings.NewReader(out))
			if code != cli.ExitOK || err != nil {
				t.Fatalf("exit code %d, %v: %s", code, err, errOut)
			}
			text, _ := io.ReadAll(archive)
			for _, want := range []string{
				`"missing": []`, `"program": "` + program, `"--endpoint": "` + absent, `"ready": false`,
				"countersign_" + program + "_ready 0",
			} {
				if !strings.Contains(string(text), want) {
					t.Errorf("the archive lacks %s", want)
				}
			}
		})
	}
}

func TestFlagSettings(t *testing.T) {
	flags := proxyCommand().Flags()
	flags.String("newer", "", "")
	if err := flags.Parse(strings.Fields(
		`--mesh {"Authorization":"s3cret"} --newer s3cret --inbound :1=:2 --same-user --drain 3s -- s3cret`,
	)); err != nil {
		t.Fatal(err)
	}
	s := flagSettings(flags)
	if strings.Contains(fmt.Sprint(s), "s3cret") || s["--inbound[0]"] != ":1=:2" || s["--same-user"] != true ||
		s["--drain"] != "3s" || s["--newer"] != "[hidden]" {
		t.Errorf("got %v", s)
	}
}
