category: stream-processor
images:
  - name: "flink:2.2"
    value: image
    layers:
      - deb:
          release: trixie
          packages: [busybox-static, openjdk-21-jre-headless]
          without: [ca-certificates-java, java-common, libjpeg62-turbo, liblcms2-2, libnss3, libpcsclite1, util-linux]
          drop:
            - usr/lib/*/gconv
            - usr/lib/jvm/*/lib/libfontmanager.so
            - usr/lib/jvm/*/lib/libj2pcsc.so
            - usr/lib/jvm/*/lib/libjavajpeg.so
            - usr/lib/jvm/*/lib/libjsound.so
            - usr/lib/jvm/*/lib/liblcms.so
            - usr/lib/jvm/*/lib/server/classes_nocoops.jsa
          links: {usr/bin/sh: busybox}
      - conda:
          subdir: noarch
          file: apache-flink-libraries-2.2.0-pyhd8ed1ab_0.conda
          sha256: 95ccdabf899dda7b74b1742efc1de796c2c47772839aa7c3f86954d2694c304d
          into: opt/flink
          keep:
            - site-packages/pyflink/lib/flink-cep-*
            - site-packages/pyflink/lib/flink-connector-files-*
            - site-packages/pyflink/lib/flink-csv-*
            - site-packages/pyflink/lib/flink-dist-*
            - site-packages/pyflink/lib/flink-json-*
            - site-packages/pyflink/lib/flink-table-*
            - site-packages/pyflink/lib/log4j-*
            - site-packages/pyflink/licenses
