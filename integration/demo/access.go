package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/issuer"
	"countersign.io/countersign/internal/task/retry"
)

func podID(name string) string { return "spiffe://" + trustDomain + "/ns/shop/sa/" + name }

// showAccess puts proxies between two programs that know no TLS, and lets intentions decide.
func (s *stage) showAccess(ctx context.Context, iss *issuer.Issuer) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	program, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer program.Close()
	go func() {
		for c, err := program.Accept(); err == nil; c, err = program.Accept() {
			defer c.Close()
			fmt.Fprintln(c, "hello")
		}
	}()
	db, err := s.startProxy(ctx, iss, "db", "--inbound", program.Addr().String())
	if err != nil {
		return err
	}
	web, err := s.startProxy(ctx, iss, "web", "--outbound", db+","+podID("db"))
	if err != nil {
		return err
	}
	rule := func(from, action string) error {
		_, err := s.c.Admin(ctx, "intention", "create", "--from", podID(from), "--to", podID("db"), action)
		return err
	}
	if c, err := greeted(web); err == nil {
		c.Close()
		return errors.New("web reached db although no intention allows it")
	}
	if err := rule("web", "--allow"); err != nil {
		return err
	}
	c, err := greeted(web)
	for err != nil && retry.Sleep(ctx, 20*time.Millisecond) {
		c, err = greeted(web)
	}
	if err != nil {
		return fmt.Errorf("calling db after an intention allowed it: %w", err)
	}
	defer c.Close()
	if err := rule("*", "--deny"); err != nil {
		return err
	}
	if _, err := io.ReadAll(c); os.IsTimeout(err) {
		return errors.New("a connection stayed open after an intention denied it")
	}
	s.say("access control",
		"web -> db through proxies: denied by default, allowed by an intention, then disconnected by a deny intention")
	return nil
}

// startProxy starts a pod's proxy and returns the address that it listens on.
func (s *stage) startProxy(ctx context.Context, iss *issuer.Issuer, name, direction, target string) (string, error) {
	token, tokenErr := iss.Pod("shop", name, "node-1")
	address, addressErr := cluster.FreeAddress()
	if err := errors.Join(tokenErr, addressErr); err != nil {
		return "", err
	}
	_, err := s.c.StartProxy(ctx, "proxy-"+name, s.c.Agents[0], []string{"COUNTERSIGN_DEV_POD=" + token},
		direction, address+"="+target, "--drain", "0", "--same-user")
	return address, err
}

// greeted returns a connection on which the program has begun to speak.
func greeted(address string) (net.Conn, error) {
	c, err := net.Dial("tcp", address)
	if err != nil {
		return nil, err
	}
	_ = c.SetDeadline(time.Now().Add(15 * time.Second))
	if _, err := c.Read(make([]byte, 1)); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}
