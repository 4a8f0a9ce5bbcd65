package main

import (
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"shop/raftcache"
)

func Connect() (*raftcache.APIClient, error) {
	// By default, Go keeps only 2 idle connections per node.
	pool := &http.Transport{MaxIdleConnsPerHost: 64, IdleConnTimeout: time.Minute, TLSHandshakeTimeout: 5 * time.Second}
	if file := os.Getenv("RAFTCACHE_TLS_CA_FILE"); file != "" {
		ca, err := os.ReadFile(file)
		if err != nil {
			return nil, err
		}
		pool.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		pool.TLSClientConfig.RootCAs.AppendCertsFromPEM(ca)
	}
	failover := &Failover{
		Transport: pool,
		User:      os.Getenv("RAFTCACHE_USER"),
		Password:  os.Getenv("RAFTCACHE_PASSWORD"),
	}
	for _, address := range strings.Split(os.Getenv("RAFTCACHE_URLS"), ",") {
		node, err := url.Parse(address)
		if err != nil {
			return nil, err
		}
		failover.Nodes = append(failover.Nodes, node)
	}
	config := raftcache.NewConfiguration()
	config.HTTPClient = &http.Client{Transport: failover}
	return raftcache.NewAPIClient(config), nil
}
