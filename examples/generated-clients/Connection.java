import java.net.http.HttpClient;
import java.nio.charset.StandardCharsets;
import java.nio.file.*;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.Base64;
import javax.net.ssl.*;
import raftcache.ApiClient;

class Connection {
    static ApiClient connect() throws Exception {
        var env = System.getenv();
        var http = HttpClient.newBuilder();
        if (env.containsKey("RAFTCACHE_TLS_CA_FILE")) {
            http.sslContext(trusting(Path.of(env.get("RAFTCACHE_TLS_CA_FILE"))));
        }
        var client = new ApiClient().setHttpClientBuilder(http).setReadTimeout(Duration.ofSeconds(10));
        client.updateBaseUri(env.get("RAFTCACHE_URLS").split(",")[0]);
        if (env.containsKey("RAFTCACHE_PASSWORD")) {
            var login = env.getOrDefault("RAFTCACHE_USER", "default") + ":" + env.get("RAFTCACHE_PASSWORD");
            var basic = Base64.getEncoder().encodeToString(login.getBytes(StandardCharsets.UTF_8));
            client.setRequestInterceptor(request -> request.header("Authorization", "Basic " + basic));
        }
        return client;
    }

    static SSLContext trusting(Path ca) throws Exception {
        var store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, null);
        try (var file = Files.newInputStream(ca)) {
            store.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(file));
        }
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(store);
        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        return context;
    }
}
