// This file joins Kubernetes' package testserver, whose call of embed.StartEtcd becomes a call of startAgent.

package testserver

import (
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
)

// agent is a process of discovery with those members of embed.Etcd and its Server that the caller uses.
type agent struct {
	Server    *agent
	command   *exec.Cmd
	clientURL url.URL
	ready     chan struct{}
	exited    chan error
}

func (a *agent) ReadyNotify() <-chan struct{} { return a.ready }
func (a *agent) Cluster() *agent              { return a }
func (a *agent) ClientURLs() []string         { return []string{a.clientURL.String()} }
func (a *agent) Err() <-chan error            { return nil }
func (a *agent) Stop()                        { a.command.Process.Kill() }

func (a *agent) Close() {
	a.Stop()
	<-a.exited
}

// startAgent starts the program in $DISCOVERY as a new cluster of one server. A failed test prints its log.
func startAgent(t testing.TB, config *embed.Config) (*agent, error) {
	gossipPort, err := findGossipPort(config)
	if err != nil {
		return nil, err
	}
	logPath := filepath.Join(t.TempDir(), "agent.log")
	log, err := os.Create(logPath)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(readLog(logPath))
		}
	})

	command := exec.Command(os.Getenv("DISCOVERY"), listArguments(config)...)
	command.Env = append(os.Environ(), fmt.Sprintf("DISCOVERY_HCL=ports { serf_lan = %d }", gossipPort))
	command.Stdout, command.Stderr = log, log
	// A test that panics runs no cleanup of other tests.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		return nil, err
	}
	a := &agent{command: command, clientURL: config.ListenClientUrls[0], ready: make(chan struct{}), exited: make(chan error, 1)}
	a.Server = a
	go func() { a.exited <- command.Wait() }()
	for !strings.Contains(readLog(logPath), "cluster leadership acquired") {
		select {
		case err := <-a.exited:
			return nil, fmt.Errorf("the agent exited at its start: %v", err)
		case <-time.After(20 * time.Millisecond):
		}
	}
	close(a.ready)
	return a, nil
}

// findGossipPort returns a free port. The two ports in config are not bound yet, so the system may offer them again.
func findGossipPort(config *embed.Config) (int, error) {
	ports, err := getAvailablePorts(3)
	if err != nil {
		return 0, err
	}
	taken := []string{config.ListenClientUrls[0].Port(), config.ListenPeerUrls[0].Port()}
	return slices.DeleteFunc(ports, func(port int) bool { return slices.Contains(taken, fmt.Sprint(port)) })[0], nil
}

// listArguments returns etcd's flags for the settings that Kubernetes' tests change.
func listArguments(config *embed.Config) []string {
	arguments := []string{
		"etcd",
		"--data-dir=" + config.Dir,
		"--initial-cluster=" + config.InitialCluster,
		"--listen-client-urls=" + config.ListenClientUrls[0].String(),
		"--advertise-client-urls=" + config.AdvertiseClientUrls[0].String(),
		"--listen-peer-urls=" + config.ListenPeerUrls[0].String(),
		"--initial-advertise-peer-urls=" + config.AdvertisePeerUrls[0].String(),
	}
	if interval := config.WatchProgressNotifyInterval; interval > 0 {
		arguments = append(arguments, "--watch-progress-notify-interval="+interval.String())
	}
	if tls := config.ClientTLSInfo; !tls.Empty() {
		arguments = append(arguments, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile, "--trusted-ca-file="+tls.TrustedCAFile)
	}
	return arguments
}

func readLog(path string) string {
	text, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	return string(text)
}
