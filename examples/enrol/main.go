// Enrol is a service that enrols and retires machines through the admin API. It authenticates with its own SVID, which
// needs the role operator. docs/admin/automate.md has the steps to run it.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/sdk"
)

func main() {
	socket := flag.String("listen", "enrol.sock", "the Unix socket on which to take requests")
	deliver := flag.String("deliver", "", "a program that gets a machine's name as its argument, reads a join "+
		"token from standard input, and starts the machine's agent")
	wait := flag.Duration("wait", 2*time.Minute, "how long a machine has to use a token")
	flag.Parse()

	members := os.Getenv("COUNTERSIGN_MEMBER")
	if *deliver == "" || members == "" || *wait <= 0 || flag.NArg() > 0 {
		fmt.Fprintln(os.Stderr, "Usage: COUNTERSIGN_MEMBER=HOST:PORT,... enrol --deliver PROGRAM")
		flag.PrintDefaults()
		os.Exit(2)
	}
	log.Fatal(run(strings.Split(members, ","), *socket, *deliver, *wait))
}

func run(members []string, socket, deliver string, wait time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	me, err := sdk.Connect(ctx, sdk.Config{ClientOnly: true})
	if err != nil {
		return err
	}
	defer me.Close()

	conn, err := me.AdminConn(members...)
	if err != nil {
		return err
	}
	e, err := newEnroller(ctx, conn, deliver, wait)
	if err != nil {
		return err
	}

	listener, err := listen(socket)
	if err != nil {
		return err
	}
	log.Printf("listening on %s", socket)
	server := &http.Server{Handler: routes(e), ReadHeaderTimeout: 10 * time.Second}
	return server.Serve(listener)
}

// listen opens a socket that only this user and root can use, because its callers get identities for their machines.
// It replaces the socket of an earlier run, but not that of a running service.
func listen(socket string) (net.Listener, error) {
	conn, err := net.Dial("unix", socket)
	if err == nil {
		conn.Close()
		return nil, fmt.Errorf("another service is listening on %s", socket)
	}
	if info, err := os.Lstat(socket); err == nil && info.Mode().Type() == fs.ModeSocket {
		if err := os.Remove(socket); err != nil {
			return nil, err
		}
	}

	syscall.Umask(0o077)
	return net.Listen("unix", socket)
}

// routes lets the work go on after a caller has hung up, so that no unused token is left behind.
func routes(e *enroller) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("PUT /machines/{name}", func(w http.ResponseWriter, r *http.Request) {
		agent, err := e.enrol(context.WithoutCancel(r.Context()), r.PathValue("name"))
		answer(w, map[string]string{"agent": agent}, err)
	})
	mux.HandleFunc("DELETE /agents", func(w http.ResponseWriter, r *http.Request) {
		agent := r.URL.Query().Get("id")
		answer(w, map[string]string{"retired": agent}, e.retire(context.WithoutCancel(r.Context()), agent))
	})
	return mux
}

func answer(w http.ResponseWriter, result map[string]string, err error) {
	if err == nil {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(result) // a caller that has gone can repeat its request
		return
	}

	log.Print(err)
	code := http.StatusInternalServerError
	switch {
	case errors.Is(err, errInvalid):
		code = http.StatusBadRequest
	case errors.Is(err, errNoAgent):
		code = http.StatusNotFound
	}
	http.Error(w, err.Error(), code)
}
