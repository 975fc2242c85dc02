//go:build integration

package secrets

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestSecretFilesEnd: the files of a killed exec go at the next one, and those of a program before the proxy's drain.
func TestSecretFilesEnd(t *testing.T) {
	t.Parallel()
	b := harness.NewBroker(t, harness.Bin, 1, "")
	b.Allow("shop/", "read")
	value := b.Put("shop/key")
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	defer silent.Close()
	// run returns the file and the outbound address of a program that ends with its input.
	run := func() (file, outbound string, endProgram func() error, kill func()) {
		cmd := b.Command(b.Members[0], fmt.Sprintf(`exec countersign-agent exec --secret-file shop/key=KEY \
			--outbound 127.0.0.1:0=%s,%s --same-user --handshake-timeout 10m --drain 10m \
			-- sh -c 'echo "$KEY $COUNTERSIGN_OUTBOUND_1"; read line'`, silent.Addr(), harness.ShopID))
		in, _ := cmd.StdinPipe()
		out, _ := cmd.StdoutPipe()
		must(cmd.Start())
		kill = func() { _, _ = cmd.Process.Kill(), cmd.Wait() }
		t.Cleanup(kill)
		line, err := bufio.NewReader(out).ReadString('\n')
		must(err)
		file, outbound, _ = strings.Cut(strings.TrimSpace(line), " ")
		holds(b, file, value)
		return file, outbound, in.Close, kill
	}
	left, _, _, kill := run()
	kill()
	file, outbound, endProgram, _ := run()
	if _, err := os.Stat(filepath.Dir(left)); err == nil {
		t.Error("the folder of a killed exec is left")
	}
	conn, err := net.Dial("tcp", outbound)
	must(err)
	defer conn.Close()
	held, err := silent.Accept()
	must(err)
	defer held.Close()
	must(endProgram())
	holds(b, filepath.Dir(file), "")
}
